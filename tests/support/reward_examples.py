"""Reward functions that the tests name as "tests.support.reward_examples:NAME", and a server that some call."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import threading
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.request import ProxyHandler, build_opener


def compute_score(data_source, solution_str, ground_truth, extra_info=None, bonus=0.0):
    """Score one completion in verl's style, with a result that also holds a value for logging."""
    is_right = f"\\boxed{{{ground_truth}}}" in solution_str
    return {"score": is_right * extra_info["points"] + bonus, "acc": is_right}


def length(completions, **kwargs):
    return [len(text) for text in completions]


def hash_of_arguments(solution, log_extra, log_metric, completions, **kwargs):
    """Return rewards that change if any argument changes."""
    return [zlib.crc32(repr((one, solution, sorted(kwargs.items()))).encode()) % 1000 for one in completions]


def is_three(solution_str, ground_truth):
    return ground_truth == "3"


def spin(completions):
    while True:
        pass


def crash(completions):
    os._exit(3)


def wait_for_child(completions, pid_file):
    with subprocess.Popen(["sleep", "30"]) as child:
        Path(pid_file).write_text(str(child.pid))


def ask_server(completions, prompts, url):
    with build_opener(ProxyHandler({})).open(url, json.dumps([prompts[0], completions]).encode(), timeout=60) as reply:
        return json.load(reply)


async def ask_server_with_label(completions, prompts, solution, url):
    return await asyncio.to_thread(ask_server, completions, [[prompts[0], solution[0]]], url)


@contextmanager
def reward_server(answer: Callable[[object, list], list | None]) -> Iterator[str]:
    """Serve `answer(prompt, completions)` on 127.0.0.1 and yield the URL. A result of None becomes HTTP status 500."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            values = answer(*json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            with suppress(OSError):  # The caller may have been killed for taking too long.
                self.send_response(500 if values is None else 200)
                self.end_headers()
                self.wfile.write(json.dumps(values).encode())

        def log_message(self, *arguments):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()
