"""Agents and ranks on a simulated clock, for `make bench ONLY=routing`.

The clock stands still while a request passes the router. So a result shows the router's choices, and depends neither
on its speed nor on the machine's load.
"""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Protocol

RESPONSE_S = 30.0
PAUSE_S = 10.0
MIN_TURNS = 15
MAX_TURNS = 45
WARM_UP_TURNS = 5
"""So many turns for each agent are not counted, because all caches are empty at first."""


@dataclass(frozen=True)
class RoutingScenario:
    ranks: int
    capacity: int
    first_tokens: int
    """The mean length of a conversation's first prompt."""
    added_tokens: int
    """The growth of the prompt in each turn."""
    prefill_rate: float
    """The uncached tokens that a rank computes in a second."""

    @property
    def agents(self) -> int:
        return self.ranks * self.capacity

    @property
    def cache_tokens(self) -> float:
        """A rank has room for as many of the longest prompts as it may run."""
        return self.capacity * (1.5 * self.first_tokens + MAX_TURNS * self.added_tokens)


@dataclass(frozen=True)
class AgentTurn:
    agent: int
    conversation: str
    first_tokens: int
    tokens: int
    response_s: float
    pause_s: float


class TurnCarrier(Protocol):
    async def begin(self, turn: AgentTurn) -> int:
        """Send the request, and return the number of the rank that has received it."""

    async def finish(self, turn: AgentTurn) -> None:
        """Let the rank respond, and wait until the client has the response."""


@dataclass
class CachingRank:
    """It computes one prompt at a time, and evicts the conversation that it has used longest ago."""

    scenario: RoutingScenario
    running: int = 0
    queue: deque[tuple[AgentTurn, float]] = field(default_factory=deque)
    """The turns that wait, with their times of arrival."""
    _cache: dict[str, int] = field(default_factory=dict)
    _prefills_until: float = 0.0

    def prefill(self, turn: AgentTurn, now: float) -> float:
        """Return the time of the first token."""
        uncached = turn.tokens - self._cache.pop(turn.conversation, 0)
        self._cache[turn.conversation] = turn.tokens
        while sum(self._cache.values()) > self.scenario.cache_tokens:
            del self._cache[next(iter(self._cache))]
        self._prefills_until = max(self._prefills_until, now) + uncached / self.scenario.prefill_rate
        return self._prefills_until


def generate_turns(scenario: RoutingScenario, agent: int, seed: int) -> Iterator[AgentTurn]:
    """Yield the turns of one conversation after another. They are the same for every router."""
    generator = random.Random(f"{seed} {agent}")
    # The first conversation is already under way, so that the agents do not all begin their second one together.
    length = generator.randint(1, MAX_TURNS)
    while True:
        conversation = generator.randbytes(8).hex()
        first_tokens = int(scenario.first_tokens * generator.uniform(0.5, 1.5))
        for number in range(length):
            tokens = first_tokens + number * scenario.added_tokens
            response_s = generator.expovariate(1 / RESPONSE_S)
            yield AgentTurn(agent, conversation, first_tokens, tokens, response_s, generator.expovariate(1 / PAUSE_S))
        length = generator.randint(MIN_TURNS, MAX_TURNS)


async def simulate_agents(scenario: RoutingScenario, carrier: TurnCarrier, seed: int, turns: int) -> list[float]:
    """Return the TTFT of so many turns, in simulated seconds."""
    ranks = [CachingRank(scenario) for _ in range(scenario.ranks)]
    scripts = [generate_turns(scenario, agent, seed) for agent in range(scenario.agents)]
    events = [(agent * RESPONSE_S / scenario.agents, agent) for agent in range(scenario.agents)]
    running: dict[int, tuple[AgentTurn, CachingRank]] = {}
    warm_up = WARM_UP_TURNS * scenario.agents
    ttfts: list[float] = []
    while events:
        now, agent = heapq.heappop(events)
        if agent in running:
            turn, rank = running.pop(agent)
            await carrier.finish(turn)
            rank.running -= 1
            if len(ttfts) < warm_up + turns:
                heapq.heappush(events, (now + turn.pause_s, agent))
        else:
            turn = next(scripts[agent])
            rank = ranks[await carrier.begin(turn)]
            rank.queue.append((turn, now))
        if rank.queue and rank.running < scenario.capacity:
            turn, arrived_at = rank.queue.popleft()
            rank.running += 1
            running[turn.agent] = turn, rank
            first_token_at = rank.prefill(turn, now)
            ttfts.append(first_token_at - arrived_at)
            heapq.heappush(events, (first_token_at + turn.response_s, turn.agent))
    return ttfts[warm_up : warm_up + turns]
