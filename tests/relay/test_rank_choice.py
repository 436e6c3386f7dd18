"""A conversation keeps its rank, within a bound on load."""

import random
from collections import Counter

import pytest

from yrnode.relay.conversation import hash_beginning, is_later_turn
from yrnode.relay.demand import read_demand
from yrnode.relay.rank_choice import Target, choose_rank

SEEDS = range(10)
A, A2, B, C = (Target(f"http://{name}", name[0]) for name in ("a", "a2", "b", "c"))
CACHED = {"cache_control": {"type": "ephemeral"}}
LONG = "Follow the rules of this project. " * 500


def hash_conversation(fields):
    return hash_beginning(fields)[0]


def hash_opening(fields, salt=""):
    return hash_beginning(fields, salt)[1]


def text(words, **keys):
    return {"type": "text", "text": words, **keys}


def user(content):
    return {"role": "user", "content": content}


SYSTEM = {"role": "system", "content": LONG}
ANSWER = {"role": "assistant", "content": "done"}
TURN = [ANSWER, user("go on")]


def claude_code(task, turn):
    system = [text(f"x-anthropic-billing-header: cch={turn};"), text(LONG, **CACHED)]
    first = user([text(f"<system-reminder>{LONG}</system-reminder>"), text(task, **({} if turn else CACHED))])
    return {"system": system, "messages": [first, *TURN * turn]}


def codex(task, turn):
    shared = [{"role": "developer", "content": LONG}, user("AGENTS.md"), user("<environment_context>")]
    first = user([{"type": "input_text", "text": task}])
    call = [{"type": "function_call", "name": "ls"}, {"type": "function_call_output", "output": "a"}, user("go on")]
    return {"instructions": LONG, "input": [*shared, first, *call * turn]}


def template(question, answer):
    return lambda task, turn: {"prompt": f"{LONG}{question}{task}{answer}" + f"done{question}go on{answer}" * turn}


def picture(task, turn):
    return {"messages": [user([text("What is it?"), {"image_url": {"url": task}}]), *TURN * turn]}


CLIENTS = {
    "chat": lambda task, turn: {"messages": [SYSTEM, user(task), *TURN * turn]},
    "greeting": lambda task, turn: {"messages": [SYSTEM, ANSWER, user(task), *TURN * turn]},
    "reminder at the end": lambda task, turn: {"messages": [user(task), *TURN * turn, SYSTEM]},
    "document as system prompt": lambda task, turn: {"system": task, "messages": [user("Sum up."), *TURN * turn]},
    "list, then string": lambda task, turn: {"messages": [user(task if turn else [text(task)]), *TURN * turn]},
    "string, then items": lambda task, turn: {"input": [user(task), *TURN * turn] if turn else task},
    "picture": picture,
    "Claude Code": claude_code,
    "Codex": codex,
    "GLM": template("<|user|>", "<|assistant|>"),
    "Qwen": template("<|im_start|>user\n", "<|im_end|>\n<|im_start|>assistant\n"),
    "DeepSeek": template("<\uff5cUser\uff5c>", "<\uff5cAssistant\uff5c>"),
    "transcript": template("\nUser: ", "\nAssistant:"),
    "plain text": lambda task, turn: {"prompt": [task + LONG + "more" * turn]},
    "token IDs": lambda task, turn: {"prompt": [*task.encode(), *range(300 + turn)]},
}


@pytest.mark.parametrize("build", CLIENTS.values(), ids=CLIENTS)
def test_turns_have_one_hash_and_conversations_spread(build):
    assert len({hash_conversation(build("Fix it.", turn)) for turn in range(10)}) == 1
    counts = Counter(choose_rank(hash_conversation(build(f"Fix {n}.", 1)), [A, B, C], {}) for n in range(300))
    assert all(70 < counts[rank] < 130 for rank in (A, B, C)), counts


@pytest.mark.parametrize("client", ["chat", "greeting", "reminder at the end", "Claude Code", "Codex"])
def test_a_later_turn_is_recognized(client):
    assert [is_later_turn(CLIENTS[client]("Fix it.", turn)) for turn in range(3)] == [False, True, True]


@pytest.mark.parametrize("seed", SEEDS)
def test_any_json_has_a_demand(seed):
    generator = random.Random(seed)
    keys = ("model", "system", "messages", "input", "prompt", "tools", "role", "content", "text", "source", "url")

    def create_value(depth):
        kind = generator.randrange(3) if depth else None
        if kind == 1:
            return [create_value(depth - 1) for _ in range(generator.randrange(3))]
        return create_object(depth - 1) if kind == 2 else generator.choice([None, 1, "", "user", "\ud800"])

    def create_object(depth):
        return {key: create_value(depth) for key in generator.sample(keys, 4)}

    for _ in range(200):
        demand = read_demand("POST", "/v1/messages", create_object(4), b"")
        assert isinstance(demand.model, str)
        assert demand.conversation is None or len(demand.conversation) == 32


@pytest.mark.parametrize(
    ("ranks", "loads", "failed", "chosen"),
    [
        ([A], {A: 1000}, [A], {A}),
        ([A, B], {A: 2}, [], {A, B}),
        ([A, B], {A: 3}, [], {B}),
        ([A, B], {A: 52, B: 40}, [], {A, B}),
        ([A, B], {A: 53, B: 40}, [], {B}),
        ([A, B], {A: 5, C: 100}, [], {B}),
        ([A, B, C], {A: 50, B: 50}, [], {C}),
        ([A, B, C], {}, [A], {B, C}),
        ([A, B], {B: 1000}, [A], {B}),
        ([A, A2, B], {}, [A], {B}),
        ([A, A2], {}, [A], {A2}),
        ([A, A2, B], {}, [A, B], {A2}),
        ([A, B], {}, [A, A, A, B], {A}),
        ([A, B], {}, [Target("http://router")], {A, B}),
    ],
)
def test_which_ranks_get_new_conversations(ranks, loads, failed, chosen):
    assert {choose_rank(bytes([n]), ranks, loads, failed) for n in range(50)} == chosen


def create_ranks(generator):
    return [Target(f"http://10.0.0.{n}:6600", f"g{n}") for n in generator.sample(range(250), generator.randint(2, 9))]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_leaving_rank_moves_only_its_own_conversations(seed):
    generator = random.Random(seed)
    ranks = create_ranks(generator)
    leaving, *staying = generator.sample(ranks, len(ranks))
    for _ in range(200):
        conversation = generator.randbytes(32)
        after = choose_rank(conversation, staying, {})
        assert choose_rank(conversation, ranks, {}) in (leaving, after)
        # So a retry fills the cache that the next turn uses.
        assert choose_rank(conversation, ranks, {}, [leaving]) == after


@pytest.mark.parametrize("seed", SEEDS)
def test_a_few_busy_conversations_overload_no_rank(seed):
    generator = random.Random(seed)
    ranks = create_ranks(generator)
    conversations = [generator.randbytes(32) for _ in range(generator.randint(1, 3))]
    loads = Counter()
    for _ in range(300):
        loads[choose_rank(generator.choice(conversations), ranks, loads)] += 1
        assert max(loads.values()) <= 1.25 * loads.total() / len(ranks) + 5


def test_relays_of_all_processes_and_versions_agree():
    ranks = [choose_rank(hash_conversation({"messages": [user(str(n))]}), [A, B, C], {}) for n in range(16)]
    assert "".join(rank.group for rank in ranks) == "abaabbacaaabcaca"


@pytest.mark.parametrize(
    "build",
    [
        lambda text, question: {"messages": [{"role": "system", "content": text}, user(question)]},
        lambda text, question: {"system": text, "messages": [user(question)]},
        lambda text, question: {"messages": [user(text + question)]},
        lambda text, question: {"prompt": text + question},
    ],
)
def test_questions_about_one_long_text_have_the_same_opening(build):
    text = "x" * 3000
    opening = hash_opening(build(text, "Why?"))
    assert hash_opening(build(text, "How?")) == opening != 0
    assert hash_opening(build(f"1{text}", "Why?")) != opening != hash_opening(build(text, "Why?"), "salt")
    for other in ({"cache_salt": "tenant"}, {"tools": [{"name": "read"}]}):
        assert hash_opening(build(text, "Why?") | other) != opening
    assert hash_opening(build(text[:1000], "Why?")) == 0
