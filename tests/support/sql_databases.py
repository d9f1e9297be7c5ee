"""Creates the small SQLite databases on which the SQL tests run."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

STAFF = [("Ann", "Rome", 31), ("Bob", "Oslo", 31), ("Cy", "Rome", 45), ("Di", None, 28)]


def create_staff(path: Path, rows: Sequence[tuple] = STAFF, journal_mode: str = "DELETE") -> str:
    """Create a database with the table staff(name, city, age), and return its path."""
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(f"PRAGMA journal_mode={journal_mode}")
        connection.execute("CREATE TABLE staff (name TEXT, city TEXT, age INTEGER)")
        connection.executemany("INSERT INTO staff VALUES (?, ?, ?)", rows)
    return str(path)
