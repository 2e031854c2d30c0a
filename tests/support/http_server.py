"""A real HTTP server for the tests of server roles: `python http_server.py IP PORT`.

Files in its working directory steer it. `/health` gives 503 while `loading` exists. `/exit` ends
it with code 0, and leaves a child process behind, as an inference server leaves its engine. Any
other path gives "NAME INCARNATION CHILD_PID".
"""

import os
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

COMMAND = f"python {__file__} $RUNTIME_IP ${{RUNTIME_PORT}}"
JOB = f"""
[roles.llm]
entry = "{COMMAND}"
ready = "/health"
[roles.client]
entry = "client.py $RUNTIME_URL_LLM"
"""
CLIENT = """
import os, sys, time, urllib.request
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
print(sys.argv[1], "says", opener.open(sys.argv[1]).read().decode())
while os.path.exists("stay"):
    time.sleep(0.02)
"""
"""The `client.py` of `JOB`."""


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        is_loading = self.path == "/health" and os.path.exists("loading")
        text = f"{os.environ['RUNTIME_ACTOR']} {os.environ['RUNTIME_INCARNATION']} {engine.pid}"
        self.send_response(503 if is_loading else 200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())
        if self.path == "/exit":
            os._exit(0)

    def log_message(self, *arguments):
        pass


if __name__ == "__main__":
    engine = subprocess.Popen(["sleep", "600"], start_new_session=True)
    HTTPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
