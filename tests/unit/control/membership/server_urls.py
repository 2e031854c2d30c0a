"""Report servers as ready, and read the URLs that their clients get."""


def report_ready(rig, name, url):
    return rig.tell(op="server", peer=rig.peers[name], url=url, is_ready=True)


def get_urls(rig):
    """Return the URLs with which the client is to start, or None while it is held back."""
    client = rig.ask("wanted", node=0, since=-1)["roles"]["client"]
    if client["workers"][0].get("awaits_servers"):
        return None
    return client["server_urls"]["llm"]
