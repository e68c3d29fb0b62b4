"""Rewards and environments that need a library or a server. Run as a program, this file is an MCP server.

Each function logs its calls to `calls.txt`. The tools are named `guess`, which the model of `agents.py` calls.
"""

import os
import sqlite3
import sys
from pathlib import Path

import httpx
import sympy
from mcp import Client
from mcp.server import MCPServer

SOURCE_MARKER = "only-in-the-source-5f1c"


def log_call(name):
    with Path("calls.txt").open("a") as file:
        file.write(f"{name}\n")


def divisors(completion_ids, hidden, **kwargs):
    assert SOURCE_MARKER not in hidden
    log_call("library")
    return [int(sympy.divisor_count(sum(ids))) for ids in completion_ids]


def judge(completions, hidden, **kwargs):
    scores = []
    with httpx.Client(base_url=os.environ["JUDGE_URL"], trust_env=False) as client:
        for text, rubric in zip(completions, hidden, strict=True):
            messages = [{"role": "system", "content": SOURCE_MARKER + rubric}, {"role": "user", "content": text}]
            response = client.post("/v1/chat/completions", json={"model": "judge", "messages": messages})
            scores.append(float(response.raise_for_status().json()["choices"][0]["message"]["content"]))
    return scores


class Database:
    def reset(self, hidden, **columns):
        self.connection = sqlite3.connect(":memory:")
        self.connection.execute("CREATE TABLE guesses AS SELECT 0 AS number, ? AS note", [SOURCE_MARKER + hidden])

    def guess(self, number: int) -> float:
        """Store a number, and return the sum.

        Args:
            number: From 0 to 2.
        """
        self.connection.execute("INSERT INTO guesses (number) VALUES (?)", [number])
        log_call("sqlite")
        return self.get_reward()

    def get_reward(self):
        return self.connection.execute("SELECT SUM(number) FROM guesses").fetchone()[0]

    def close(self):
        self.connection.close()


async def guess(number: int) -> str:
    """Square a number.

    Args:
        number: From 0 to 2.
    """
    async with Client(os.environ["MCP_URL"]) as client:
        result = await client.call_tool("square", {"number": number})
    return result.content[0].text


class Customer:
    def reset(self, **columns):
        self.num_turns = 0

    def respond(self, text):
        log_call("user")
        self.num_turns += 1
        return "More"

    def get_reward(self):
        return self.num_turns


if __name__ == "__main__":
    server = MCPServer("squares")

    @server.tool()
    def square(number: int) -> str:
        log_call("mcp")
        return f"sq{number**2}"

    server.run("streamable-http", port=int(sys.argv[1]))
