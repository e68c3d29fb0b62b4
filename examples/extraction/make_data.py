"""Write requests for a table at a restaurant, each with its day, time and number of people as JSON.

Usage: python make_data.py DIRECTORY [SEED]
"""

import json
import random
import sys
from pathlib import Path

SIZES = {"train": 80, "validation": 50}
SYSTEM = "Extract the booking."
DAYS = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"]
NUMBERS = ["zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"]
FRAMES = ["Can I book a table {}?", "Table {}, please.", "Any room {}?", "We'd like dinner {}.", "Please reserve {}."]


def draw_booking(rng: random.Random) -> tuple[str, str]:
    """Return a request and its JSON."""
    day, other_day = rng.sample(DAYS, 2)
    hour, minutes, people = rng.randint(5, 9), rng.choice(["00", "00", "15", "30"]), rng.randint(2, 8)

    days = [f"on {day}", f"this {day[:3]}", f"next {day[:3]}", f"on {day[:3]} instead of {other_day[:3]}"]
    times = [f"at {hour}:{minutes}", f"around {hour}.{minutes}"]
    if minutes == "00":
        times += [f"at {hour}pm", f"at {NUMBERS[hour]} o'clock"]
    parties = [f"for {people}", f"for {NUMBERS[people]} people", f"for the {NUMBERS[people]} of us"]

    phrases = [rng.choice(choices) for choices in (days, times, parties)]
    rng.shuffle(phrases)
    booking = {"day": day, "time": f"{hour}:{minutes}", "people": people}
    return rng.choice(FRAMES).format(" ".join(phrases)), json.dumps(booking)


def main(directory: Path, seed: int = 0) -> None:
    """Write one file for each entry of `SIZES`. No request occurs twice, in one file or in two."""
    rng = random.Random(seed)
    seen = set()
    directory.mkdir(parents=True, exist_ok=True)
    for name, size in SIZES.items():
        lines: list[str] = []
        while len(lines) < size:
            text, answer = draw_booking(rng)
            if text not in seen:
                seen.add(text)
                lines.append(json.dumps({"system": SYSTEM, "prompt": text, "completion": answer}) + "\n")
        (directory / f"{name}.jsonl").write_text("".join(lines))


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))
