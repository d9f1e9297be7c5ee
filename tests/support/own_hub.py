"""A local Hugging Face Hub stub that serves one model from a directory, with a configurable delay or failure."""

from __future__ import annotations

import hashlib
import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

NAME = "owner/model"
_PIECES = 20


@dataclass
class OwnHub:
    """The stub's settings and its record of requests."""

    directory: Path
    seconds: float
    """The time that downloading a weight file takes."""
    stalls: bool
    """Whether the download of a weight file stalls halfway."""
    url: str = ""
    fetched: list[str] = field(default_factory=list)
    """The name of the weight file in each complete-file request."""
    status: int = 200
    """Any other status than 200 is the answer to every request."""
    requests: list[str] = field(default_factory=list)
    """The path of every request."""
    is_over: threading.Event = field(default_factory=threading.Event)

    def environment(self, home: Path) -> dict[str, str]:
        """Return the environment that points a process to this hub, with a separate cache."""
        return {"HF_ENDPOINT": self.url, "HF_HOME": str(home), "HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_XET": "1"}

    @property
    def commit(self) -> str:
        """Return the model's commit hash, which changes with its files."""
        return hashlib.sha1(" ".join(sorted(file.name for file in self.directory.iterdir())).encode()).hexdigest()

    def told(self, path: str) -> object:
        """Return the API response for a path, or None if the path is unknown."""
        files = sorted(self.directory.iterdir())
        if path.startswith(f"/api/models/{NAME}/tree/"):
            return [{"type": "file", "path": file.name, "size": file.stat().st_size, "oid": "0"} for file in files]
        if path.startswith(f"/api/models/{NAME}"):
            siblings = [{"rfilename": file.name} for file in files]
            return {"id": NAME, "sha": self.commit, "siblings": siblings, "tags": [], "private": False}
        return {} if path == "/" else None


@contextmanager
def own_hub(directory: Path, *, seconds: float = 0.0, stalls: bool = False) -> Iterator[OwnHub]:
    """Serve the files in `directory` as the model `NAME`."""
    hub = OwnHub(directory, seconds, stalls)
    server = ThreadingHTTPServer(("127.0.0.1", 0), type("Answers", (_Answers,), {"hub": hub}))
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    hub.url = f"http://127.0.0.1:{server.server_port}"
    try:
        yield hub
    finally:
        hub.is_over.set()
        server.shutdown()
        server.server_close()


class _Answers(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    hub: OwnHub

    def log_message(self, *_: object) -> None:
        """Suppress request logging."""

    def do_HEAD(self) -> None:
        self._answer()

    def do_GET(self) -> None:
        body, name = self._answer()
        if not name.endswith(".safetensors") or "Range" in self.headers:
            self.wfile.write(body)
            return
        self.hub.fetched.append(name)
        size = -(-len(body) // _PIECES)
        for piece in range(_PIECES):
            stop = 60.0 if self.hub.stalls and piece == _PIECES // 2 else self.hub.seconds / _PIECES
            self.hub.is_over.wait(stop)
            self.wfile.write(body[piece * size : (piece + 1) * size])

    def _answer(self) -> tuple[bytes, str]:
        """Send the response headers, and return the body and the file name."""
        path = self.path.partition("?")[0]
        self.hub.requests.append(path)
        if self.hub.status != 200:
            self.send_response(self.hub.status)
            self.send_header("Content-Length", "0")
            self.end_headers()
            return b"", ""
        file = self.hub.directory / path.rpartition("/")[2]
        is_file = path.startswith(f"/{NAME}/resolve/") and file.is_file()
        told = self.hub.told(path)
        body = file.read_bytes() if is_file else json.dumps(told).encode()
        tag = hashlib.sha256(body).hexdigest()
        code = 200 if is_file or told is not None else 404
        if is_file and (part := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))):
            code, body = 206, body[int(part[1]) : int(part[2] or len(body)) + 1]
        self.send_response(code)
        self.send_header("Content-Length", str(len(body)))
        if is_file:
            self.send_header("ETag", f'"{tag}"')
            self.send_header("X-Repo-Commit", self.hub.commit)
        elif told is None:
            self.send_header("X-Error-Code", "EntryNotFound")
        self.end_headers()
        return body, file.name if is_file else ""
