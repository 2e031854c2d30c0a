"""Get the URL of a dashboard whose output goes to no terminal."""

import re
from pathlib import Path

URL_NOTICE = "to get the dashboard's secret URL"


def find_url_file(output: str) -> str:
    """Return the path of the file to which the output points."""
    return re.search(rf"{URL_NOTICE}, run this on \S+: cat (\S+)", output)[1]


def read_url(output: str) -> str:
    return Path(find_url_file(output)).read_text().strip()
