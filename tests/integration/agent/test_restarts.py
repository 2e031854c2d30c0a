"""Services that crash again and again, and roles that restart together, in real jobs."""

TOOLS = """
import ctypes, os, resource, signal, time
import runtime

class Tool:
    @runtime.rpc
    def step(self, crash):
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if crash == "native exit":
            ctypes.CDLL(None)._exit(3)
        if crash == "segfault":
            ctypes.string_at(0)
        return os.getpid()

def play():
    tool = runtime.RoleGroup("tool")[0]
    script = runtime.RoleGroup("script")[0]
    assert isinstance(tool.call("step", "native exit").exception(), runtime.PeerLostError)
    assert isinstance(script.call("step", True).exception(), runtime.PeerLostError)
    script.call("step", False).result()
    for _ in range(12):
        os.kill(tool.call("step", "").result(), signal.SIGKILL)
        while tool.call("step", "").exception():
            pass
        assert isinstance(tool.call("step", "segfault").exception(), runtime.PeerLostError)
"""
SCRIPT = """
import os, time
import runtime

@runtime.rpc
def step(crash):
    if crash:
        os._exit(3)

time.sleep(3600)
"""
SERVICES = """
[roles.player]
entry = "tools:play"

[roles.tool]
entry = "tools:Tool"
driver = false
restart = true

[roles.script]
entry = "script.py"
driver = false
restart = true
"""

SERVER = """
import http.server, os

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(str(os.getpid()).encode())

address = (os.environ["RUNTIME_IP"], int(os.environ["RUNTIME_PORT"]))
http.server.HTTPServer(address, Handler).serve_forever()
"""
TRAINER = """
import os, signal, sys, time, urllib.request

opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
server = int(opener.open(sys.argv[1]).read())
print("server", server, flush=True)
attempt = int(os.environ["RUNTIME_INCARNATION"])
if attempt < 2:
    os.kill([os.getpid(), server][attempt], signal.SIGKILL)
    time.sleep(3600)
"""
PARTNERS = """
[roles.server]
entry = "server.py"
ready = "/health"

[roles.trainer]
entry = "trainer.py $RUNTIME_URL_SERVER"
restart = { max = 1, together_with = ["server"] }
"""


def test_services_that_answer_outlive_any_number_of_crashes(write, launch):
    write("tools.py", TOOLS)
    write("script.py", SCRIPT)
    job = launch("--job", str(write("job.toml", SERVICES)))
    assert job.wait() == 0, job.describe()
    assert job.err.count("tool-0 failed (SIGSEGV): restarting tool-0") < 12
    assert job.err.count("Fatal Python error") < 12
    assert "══" not in job.err
    assert "26 restarts" in job.err or "25 restarts" in job.err  # The last may meet the job's end.


def test_each_trainer_meets_a_new_server_whichever_is_killed(write, launch):
    write("server.py", SERVER)
    write("trainer.py", TRAINER)
    job = launch("--job", str(write("job.toml", PARTNERS)))
    assert job.wait() == 0, job.describe()
    assert len(set(job.out.splitlines())) == 3
    assert "restarting server-0 on localhost, together with trainer" in job.err
    assert "restarting trainer-0 on localhost, together with server" in job.err
