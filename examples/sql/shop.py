"""An environment whose tool runs the model's SQL on SQLite. Each episode has its own database in memory."""

import random
import sqlite3
from typing import Any

CUSTOMERS = ["Adam", "Alice", "Ben", "Carl", "Emma", "Eric", "Jane", "Leo", "Lucy", "Max", "Rose", "Sam"]
READ_ONLY = (sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION)


class Shop:
    """A table of random orders."""

    def reset(self, seed: int, solution: str, **_columns: Any) -> None:
        """Fill the table, and compute the answer. The model never sees the column `solution`, nor does a network."""
        generator = random.Random(seed)
        orders = [(name, generator.randint(10, 99)) for name in CUSTOMERS for _ in range(generator.randint(2, 6))]
        self.database = sqlite3.connect(":memory:")
        self.database.execute("CREATE TABLE orders (name TEXT, price INTEGER)")
        self.database.executemany("INSERT INTO orders VALUES (?, ?)", orders)
        # On a network, a worker chooses the SQL. So a query can only read, and has limits on its time and its values.
        self.database.set_authorizer(
            lambda action, *_: sqlite3.SQLITE_OK if action in READ_ONLY else sqlite3.SQLITE_DENY
        )
        self.database.set_progress_handler(lambda: True, 100_000)
        self.database.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 1000)
        self.answer = self.query(solution)

    def query(self, sql: str) -> str:
        """Query the table orders(name, price), and return the first rows.

        Args:
            sql: A SELECT statement.
        """
        return "\n".join(", ".join(map(str, row)) for row in self.database.execute(sql).fetchmany(5))

    def close(self) -> None:
        """Free the database after the episode."""
        self.database.close()


def success(completions: list[list[dict[str, Any]]], environments: list[Shop], **_kwargs: Any) -> list[float]:
    """Score 1 for each episode whose last message is the right number."""
    episodes = zip(completions, environments, strict=True)
    return [float(chat[-1]["content"].strip() == shop.answer) for chat, shop in episodes]
