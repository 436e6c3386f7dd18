"""The responses of a scripted model to a coding agent, in GLM's format.

For a task, it prints numbered files with the agent's shell tool, and then responds with numbered words.
Its progress comes only from the first lines of these files in the prompt, or from its own summary.
"""

import re

CALLS_AT_ONCE = 5
TOKENS_PER_FILE = 2000
_WORDS_PER_LINE = 100
_LINE = " ".join(["the"] * _WORDS_PER_LINE) + "\n"
_TASK = re.compile(r"Task (?P<name>[\w-]+): read (?P<files>\d+) files, and write (?P<words>\d+) words\.")
_FIRST_LINE = re.compile(r"Content of file (\d+)\.")
_SUMMARY_REQUEST = re.compile(r"\b(create|write|provide|update)\b.{0,40}\bsummary", re.IGNORECASE)
_SHELL_ARGUMENTS = {"Bash": "command", "bash": "command", "exec_command": "cmd"}


def format_task(name: str, files: int, words: int) -> str:
    return f"Task {name}: read {files} files, and write {words} words."


def format_file(number: int) -> str:
    return f"Content of file {number}.\n" + _LINE * (TOKENS_PER_FILE // _WORDS_PER_LINE)


def format_result(words: int) -> str:
    return " ".join(f"w{number}" for number in range(words))


def find_task_name(prompt: str) -> str:
    task = _TASK.search(prompt)
    return task["name"] if task else ""


def compose_response(prompt: str) -> str:
    """Return an empty text for a prompt without a task."""
    task = _TASK.search(prompt)
    if task is None:
        return ""
    files_read = max(map(int, _FIRST_LINE.findall(prompt)), default=0)
    last_turn = prompt.rpartition("<|user|>")[2]
    if _LINE.strip() in prompt and "<|observation|>" not in last_turn and _SUMMARY_REQUEST.search(last_turn):
        return f"Fine.</think><summary>{task[0]} Content of file {files_read}.</summary>"
    shell = next((name for name in _SHELL_ARGUMENTS if f'"name": "{name}"' in prompt), None)
    if shell is None:
        return "Fine.</think>A title"
    unread = range(files_read + 1, int(task["files"]) + 1)
    calls = "".join(_format_call(shell, f"cat {number}.txt") for number in unread[:CALLS_AT_ONCE])
    return f"Fine.</think>{calls or format_result(int(task['words']))}"


def _format_call(shell: str, command: str) -> str:
    argument = f"<arg_key>{_SHELL_ARGUMENTS[shell]}</arg_key><arg_value>{command}</arg_value>"
    return f"<tool_call>{shell}{argument}</tool_call>"
