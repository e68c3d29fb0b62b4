import json


def fields_match(completions, answer, **kwargs):
    """Reward the share of JSON fields that are right. A missing or an extra field counts as wrong."""
    return [score(chat[0]["content"], json.loads(right)) for chat, right in zip(completions, answer, strict=True)]


def score(text, expected):
    try:
        found = json.loads(text)
        matches = sum(key in expected and expected[key] == value for key, value in found.items())
    except (ValueError, AttributeError):  # The text isn't a JSON object.
        return 0.0
    return matches / len(set(found) | set(expected))
