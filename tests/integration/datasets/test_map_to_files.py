"""A real job maps inputs to S3 through kills, shows its progress, and does without torch."""

import json
from pathlib import Path

from tests.support.driving import PRELUDE

PROGRAM = """
from pathlib import Path

class Engine:
    @rpc
    async def generate(self, number):
        if number == 50 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        while number >= 100 and not Path("open").exists():
            await asyncio.sleep(0.05)
        return {"square": number * number}

def write():
    path = current_worker().job_info.user_config["path"]
    runtime.data.map_to_files(list(range(200)), RoleGroup("engine"), "generate", path)
    return "torch" in sys.modules

def get_writer():
    return run.status().roles["writer"][0]

job = JobBuilder().config({"path": PATH})
job.role("engine").run(Engine).total(2).restart().not_driver()
job.role("writer").run(write).restart()
with runtime.start(job.build(), preload="none") as run:
    until(lambda: get_writer().metrics.get("map/done") == 100)
    assert get_writer().metrics["map/left"] == 100
    until(lambda: any("0 failed, 100 left" in line for line in run.logs("writer")))
    os.kill(get_writer().pid, signal.SIGKILL)
    Path("open").touch()
    assert run.results("writer") == {0: False}
"""


def test_each_row_reaches_s3_once_through_kills_of_an_engine_and_the_writer(s3, write, launch):
    write("mine.py", f"{PRELUDE}\nPATH = 's3://{s3.bucket}/out'\n{PROGRAM}")
    job = launch(program="mine")
    assert job.wait(150) == 0, job.describe()

    parts = s3.client.list_objects_v2(Bucket=s3.bucket, Prefix="out/part-")["Contents"]
    bodies = [s3.client.get_object(Bucket=s3.bucket, Key=part["Key"])["Body"] for part in parts]
    rows = [json.loads(line) for body in bodies for line in body.read().splitlines()]
    assert sorted((row["input_index"], row["square"]) for row in rows) == [
        (number, number * number) for number in range(200)
    ]


def test_real_readers_load_an_output_whichever_rows_come_first(shell):
    shell(f"HF_HUB_OFFLINE=1 python {Path(__file__).with_name('map_readers_program.py')}")
