"""The streams of a rank without a server: the real journal over the events of the fake vLLM."""

from tests.support.streams import CHAT, MESSAGES, RESPONSES, TEXT
from yrnode.fake_vllm import replies
from yrnode.injected.middleware import journal, marks

FORMS = {
    TEXT: replies.TextReply,
    CHAT: replies.ChatReply,
    MESSAGES: replies.MessagesReply,
    RESPONSES: replies.ResponsesReply,
}


def answer_request(path, body, words, fails_at=None):
    """Return a stream with one word in each step. `fails_at`: the step before which the engine dies."""
    own = journal.take_ticket(body, marks.find_api(path))
    reply = FORMS[path](body, 2, has_reasoning=True)
    sent = [own.begin()] if own else []
    own = own or journal.StreamJournal([], is_marked=False)
    beginning = list(reply.format_beginning())
    before_prompt = 2 if path == RESPONSES else 0
    sent += map(own.mark, beginning[:before_prompt])
    own.set_prompt([1, 2])
    sent += map(own.mark, beginning[before_prompt:])
    for at, word in enumerate(words):
        reason = "stop" if at == len(words) - 1 else None
        if at == fails_at:
            own.is_finished = True
            return b"".join([*sent, *map(own.mark, reply.format_failure("the engine has died"))])
        if at >= len(own.earlier_steps):
            own.add_step([at], reason)
        sent.append(own.mark(reply.format_step(word, reason)))
    return b"".join([*sent, *map(own.mark, reply.format_end("".join(words), "stop", len(words)))])
