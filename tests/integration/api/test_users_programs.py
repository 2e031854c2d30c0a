"""A job as users of unified runtimes write it, with nothing of ours but the imports.

One module of plain functions says what the roles offer; methods of entry classes provide it; a
function drives. The pieces stand in one job, and what each gives is compared at its end.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

from tests.support.job import Job

_OFFERS = '''
from runtime import FutureSequence, RoleGroup, remote

def warm_up() -> None: ...                     # only a name, for `RoleGroup.call`

def translate(texts, language) -> FutureSequence:
    """Says itself how its providers are called."""
    return RoleGroup("linguist").call_batch(translate, len(texts), texts, language)

@remote("linguist", how="rank0")
def languages() -> list[str]: ...
'''

_LINGUIST = """
import offers
from runtime import DataQueue, current_worker, export_rpc_instance, rpc

class Dictionary:
    @rpc()
    def look_up(self, word: str) -> str:
        return f"{word}: a word"

    @rpc
    async def size(self) -> int:
        return 7

@rpc(export=True)
def motto():
    return "word by word"

class Linguist:
    def __init__(self):
        self.notes = {}

    @rpc(export=True)
    def seen(self):
        return self.notes

    @rpc()
    def note(self, notes):
        self.notes.update(notes)
        return current_worker().actor_info.name

    @rpc(offers.warm_up)
    def prepare(self):
        self.notes["warm"] = True

    @rpc(offers.translate)
    def word_for_word(self, texts, language):
        return [f"{text} ({language})" for text in texts]

    @rpc(offers.languages)
    def known(self):
        return list(current_worker().job_info.user_config["languages"])

    def run(self):
        export_rpc_instance("dictionary", Dictionary())
        words = DataQueue[str]("words", size=10, is_master=True)
        words.put("tree", "leaf")
        current_worker().stop_event.wait()
"""

_AUTHOR = """
import asyncio, json, sys
import threading
import offers
from linguist import Dictionary
from runtime import DataQueue, RoleGroup, create_rpc_proxy, current_worker, rpc

@rpc
def note(notes):
    return current_worker().actor_info.name

async def sizes(dictionary):
    async with asyncio.TaskGroup() as tasks:
        one = tasks.create_task(dictionary.size())
    return [one.result(), *await asyncio.gather(dictionary.size(), dictionary.size())]

def write():
    # Until it has words to give, the linguist may not have exported its dictionary.
    words = DataQueue[str]("words")
    found = {"words": words.get(1) + words.get(1)}
    linguists = RoleGroup("linguist")
    everybody = RoleGroup(name="all", roles=["linguist", "author"])
    found["notes"] = everybody.call("note", {"a": 1}).result()
    linguists.call(offers.warm_up).result()
    found["seen"] = linguists.call_rank0("seen").result()
    found["translated"] = list(offers.translate(["tree", "leaf"], "fr"))
    found["languages"] = offers.languages()
    found["motto"] = linguists[0].call("motto").result()

    dictionary = create_rpc_proxy("linguist", "dictionary", Dictionary)
    found["looked up"] = dictionary.look_up("tree")
    found["size"] = [asyncio.run(dictionary.size()), dictionary.size().result()]
    found["sizes"] = asyncio.run(sizes(dictionary))

    # The callback of a call that is done already runs here, where an exit would be a real one.
    ran_at_once = [True]

    def exit_on_the_loop(_):
        if threading.current_thread() is threading.main_thread():
            ran_at_once.append(True)
        else:
            sys.exit(3)

    while ran_at_once:
        ran_at_once.clear()
        ended = dictionary.size()
        ended.add_done_callback(exit_on_the_loop)
    found["after an exit in a callback"] = [ended.result(), dictionary.size().result()]
    with open("found.json", "w") as file:
        json.dump(found, file)
"""

_JOB = """
config = { languages = ["fr", "de"] }

[roles.author]
entry = "author:write"
kind = "simple"

[roles.linguist]
entry = "linguist:Linguist"
kind = "simple"
driver = false
"""


def test_a_job_of_roles_that_offer_provide_and_call(
    write: Callable[[str, str], Path], launch: Callable[..., Job], tmp_path: Path
) -> None:
    write("offers.py", _OFFERS)
    write("linguist.py", _LINGUIST)
    write("author.py", _AUTHOR)
    write("job.toml", _JOB)
    job = launch("--timeout", "60", "--job", "job.toml")
    assert job.wait(70) == 0, job.describe()
    assert json.loads((tmp_path / "found.json").read_text()) == {
        "words": ["tree", "leaf"],
        "notes": ["linguist-0", "author-0"],
        "seen": {"a": 1, "warm": True},
        "translated": ["tree (fr)", "leaf (fr)"],
        "languages": ["fr", "de"],
        "motto": "word by word",
        "looked up": "tree: a word",
        "size": [7, 7],
        "sizes": [7, 7, 7],
        "after an exit in a callback": [7, 7],
    }
    assert "SystemExit: 3" in job.err, "told, and that is all"
