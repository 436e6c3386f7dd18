"""The prompts that the fake vLLM can continue: it counts, continues repetitions, and names some capitals."""

from __future__ import annotations

import re
from itertools import pairwise

CAPITALS = {
    "Argentina": "Buenos Aires", "Austria": "Vienna", "Belgium": "Brussels", "Canada": "Ottawa", "Chile": "Santiago",
    "China": "Beijing", "Cuba": "Havana", "Denmark": "Copenhagen", "Egypt": "Cairo", "Finland": "Helsinki",
    "France": "Paris", "Germany": "Berlin", "Greece": "Athens", "Hungary": "Budapest", "Indonesia": "Jakarta",
    "Iran": "Tehran", "Iraq": "Baghdad", "Ireland": "Dublin", "Italy": "Rome", "Japan": "Tokyo", "Kenya": "Nairobi",
    "Norway": "Oslo", "Peru": "Lima", "Poland": "Warsaw", "Portugal": "Lisbon", "Romania": "Bucharest",
    "Russia": "Moscow", "Spain": "Madrid", "Sweden": "Stockholm", "Thailand": "Bangkok", "Turkey": "Ankara",
}  # fmt: skip
ANSWER_LENGTH = 120
"""The length of a continuation, in characters."""
_PARTNERS = CAPITALS | {city: country for country, city in CAPITALS.items()}
_PLACE = re.compile(rf"\b({'|'.join(_PARTNERS)})\b")
_NUMBERS = re.compile(r"(\d{1,9})(\D{1,3})(\d{1,9})\2(\d{1,9})(\D{0,3})$")


def split_tokens(text: str) -> list[str]:
    """Return about one token per word."""
    return re.findall(r"\s*\S{1,8}|\s+$", text)


def continue_text(prompt: str) -> list[str]:
    """Return the first tokens of the response, or none if the prompt has no evident continuation."""
    return split_tokens(_count(prompt) or _name_place(prompt) or _repeat(prompt))


def _count(prompt: str) -> str:
    found = _NUMBERS.search(prompt[-40:])
    if found is None or not found[2].startswith(found[5]):
        return ""
    step, last_step = (int(b) - int(a) for a, b in pairwise(found.group(1, 3, 4)))
    if step != last_step:
        return ""
    numbers = "".join(f"{found[2]}{int(found[4]) + step * n}" for n in range(1, ANSWER_LENGTH))
    return numbers[len(found[5]) : ANSWER_LENGTH]


def _name_place(prompt: str) -> str:
    """Return the capital of the country in the prompt's last line, or the country of the capital."""
    places = _PLACE.findall(prompt[-80:].rpartition("\n")[2])
    return f" {_PARTNERS[places[-1]]}." if places else ""


def _repeat(prompt: str) -> str:
    """Copy what followed the end of the prompt at its previous occurrence."""
    for length in (32, 16, 8):
        at = prompt.rfind(prompt[-length:], 0, len(prompt) - 1)
        if at >= 0:
            return (prompt[at + length :][:ANSWER_LENGTH] * ANSWER_LENGTH)[:ANSWER_LENGTH]
    return ""
