"""Prompts whose right answer is evident, so that no reference answers of the model are needed.

Each prompt is new, because the answer to a known one could come from a cache.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random

CHAT = "chat"
CHAT_TOKENS = 16
_NOUNS = """
anchor basket bell bird boat book bottle box cake carpet cat chain cheese coat corn cup desk dog door drum duck egg
fence fire fish flag fork fox gate goat gold hat hill ice key lake lamp leaf lion map milk moon mouse nest oil pen
piano pig rain rice ring road roof rope salt sand sheep ship shoe snow soap star tea tent tree wall wind wolf wood
""".split()  # noqa: SIM905
_CAPITALS = {
    "Cuba": "Havana", "Denmark": "Copenhagen", "Egypt": "Cairo", "Finland": "Helsinki",
    "France": "Paris", "Germany": "Berlin", "Greece": "Athens", "Hungary": "Budapest", "Iran": "Tehran",
    "Iraq": "Baghdad", "Ireland": "Dublin", "Italy": "Rome", "Japan": "Tokyo", "Norway": "Oslo",
    "Peru": "Lima", "Poland": "Warsaw", "Portugal": "Lisbon", "Russia": "Moscow", "Spain": "Madrid",
    "Sweden": "Stockholm", "Thailand": "Bangkok",
}  # fmt: skip
_PARAPHRASES = (
    ("How much does it cost?", "What is the price?"),
    ("The kid is asleep.", "A child sleeps in bed."),
    ("It is raining heavily.", "There is a downpour outside."),
    ("My car will not start.", "The engine of this vehicle is broken."),
    ("She plays the violin.", "A woman makes music on a string instrument."),
    ("I would like something to eat.", "Please bring me some food."),
    ("The doctor examined him.", "A physician checked her patient."),
    ("Our team won the match.", "We were victorious in that game."),
    ("The flight was late.", "Our plane had a delay."),
    ("A dog is barking.", "The puppy makes loud noises."),
)
_FILLER = "Nothing in this sentence has to be kept in mind. "


@dataclass(frozen=True)
class AnswerProbe:
    """A prompt whose correct response is known.

    `expected`: how the text continues, or a word that the response to a chat contains.
    """

    prompt: str
    expected: str
    max_tokens: int
    is_chat: bool = False
    is_long: bool = False

    def accepts(self, text: str) -> bool:
        """Whether the response is correct.

        No token is shorter than a character. A model with NaN in its weights may answer with an empty text.
        """
        if self.is_chat:
            return self.expected.lower() in text.lower()
        return text.startswith(self.expected) or (len(text) >= self.max_tokens and self.expected.startswith(text))


def _copy_words(random: Random) -> AnswerProbe:
    first, *others = random.sample(_NOUNS, 5)
    start = f"Keywords: {first}"
    rest = f" {' '.join(others)}\n"
    return AnswerProbe((start + rest) * 3 + start, rest, 4)


def _copy_digits(random: Random) -> AnswerProbe:
    digits = "".join(random.sample("0123456789", 6))
    return AnswerProbe(f"PIN {digits}\n" * 3 + f"PIN {digits[:2]}", f"{digits[2:]}\n", 4)


def _count(random: Random) -> AnswerProbe:
    first = random.randrange(100, 900)
    return AnswerProbe("".join(f"{first + n}; " for n in range(5)).rstrip(), f" {first + 5};", 4)


def _name_country(random: Random) -> AnswerProbe:
    """Create a probe that asks for a country by its capital.

    Copying also works with a wrong tokenizer, because the same table encodes and decodes. Knowledge does not.
    """
    *known, wanted = random.sample(sorted(_CAPITALS), 3)
    examples = "".join(f"{_CAPITALS[country]} is the capital of {country}.\n" for country in known)
    return AnswerProbe(f"{examples}{_CAPITALS[wanted]} is the capital of", f" {wanted}", 2)


def _request_capital(random: Random) -> AnswerProbe:
    country = random.choice(sorted(_CAPITALS))
    return AnswerProbe(f"Which city is the capital of {country}?", _CAPITALS[country], CHAT_TOKENS, is_chat=True)


PROBES: Mapping[str, Callable[[Random], AnswerProbe]] = {
    "words": _copy_words,
    "digits": _copy_digits,
    "count": _count,
    "facts": _name_country,
    CHAT: _request_capital,
}


def create_recall_probe(random: Random, words: int) -> AnswerProbe:
    """Create a probe of the cache.

    The answer is only in the first block of the prompt, so it depends on the cache if the prompt is sent again.
    """
    nouns = random.sample(_NOUNS, 6)
    start = f"Keywords: {nouns[0]} {nouns[1]}"
    rest = f" {' '.join(nouns[2:])}\n"
    filler = _FILLER * -(-words // len(_FILLER.split()))
    return AnswerProbe(f"{(start + rest) * 3}{filler.rstrip()}\n{start}", rest, 4, is_long=True)


def select_sentences(random: Random) -> tuple[str, str, str]:
    """Return a sentence, one with the same meaning in other words, and an unrelated one."""
    pair, other = random.sample(_PARAPHRASES, 2)
    sentence, paraphrase = random.sample(pair, 2)
    return sentence, paraphrase, random.choice(other)


def is_paraphrase_closer(vectors: Sequence[Sequence[float]]) -> bool:
    """Whether the first vector is closer to that of its paraphrase than to the third.

    `vectors`: of `select_sentences`. Raises ValueError, TypeError or ZeroDivisionError if they are invalid.
    """
    own, *others = vectors
    near, far = (sum(a * b for a, b in zip(own, other, strict=True)) / math.hypot(*other) for other in others)
    return near > far
