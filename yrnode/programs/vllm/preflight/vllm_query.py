"""A query (see `query.py`) that follows the start of `vllm serve` until just before it creates an engine.

It must not import yrnode. vLLM is imported once, and each command line is checked in a fork, because vLLM and its
plug-ins patch modules according to flags and variables.
"""

from __future__ import annotations

import contextlib
import copy
import importlib
import importlib.util
import io
import json
import multiprocessing.process
import os
import signal
import traceback
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

FLAGS = "flags"
CONFIGURATION = "configuration"
CONNECTORS = "connectors"
ACCEPTED = "accepted"
REJECTED = "rejected"
NOT_CHECKED = "not-checked"
SERVE_MODULE = "vllm.entrypoints.cli.serve"
FAKE_PACKAGE = "yrnode.fake_vllm"
HOST_PACKAGES = {"torch_npu", "torchair", "acl", "triton", "huggingface_hub", "modelscope", "ray"}
"""They need a device or the network, so their errors say nothing about a real start."""
STORE = "AscendStoreConnector"
CHECKED_CONSTRUCTORS = (STORE, "MooncakeConnector")
"""Other connectors are only imported: their constructors may connect to a server before they need a device."""


class Stopped(BaseException):
    """Ends vLLM's start. Its handlers of `Exception` do not catch this."""


class Unavailable(BaseException):
    """The stage needs something that the query does not have."""


class Placeholder:
    """Takes the place of what only a worker with a device can create. Reading an attribute that it lacks stops."""

    def __init__(self, **attributes: str) -> None:
        vars(self).update(attributes)

    def __getattr__(self, name: str) -> NoReturn:
        raise Stopped


def check_commands(module: str, commands: list[dict[str, Any]], uid: int) -> list[list[str]]:
    """Return `[RESULT, STAGE, MESSAGE, *SWITCHES]` for each command, which has `words` and its own variables, `env`.

    `uid`: of the ranks. The sandbox may have replaced that user. `SWITCHES`: the flags that are on, or may be.
    """
    try:
        importlib.import_module(SERVE_MODULE if module.startswith("vllm.") else FAKE_PACKAGE)
    except Exception as e:
        return [[NOT_CHECKED, FLAGS, f"cannot import vLLM: {type(e).__name__}: {e}"]] * len(commands)
    return [check_in_fork(module, command["words"], command["env"], uid) for command in commands]


def check_in_fork(module: str, words: list[str], env: dict[str, str], uid: int) -> list[str]:
    file = Path("result.json").absolute()
    file.write_text(json.dumps([NOT_CHECKED, FLAGS, "Python exited without a result"]))
    remaining_s, _ = signal.getitimer(signal.ITIMER_REAL)
    if pid := os.fork():
        os.waitpid(pid, 0)
        result: list[str] = json.loads(file.read_text())
        return result
    try:
        # A fork does not inherit the sandbox's time limit.
        signal.setitimer(signal.ITIMER_REAL, remaining_s)
        os.environ.update(env)
        importlib.import_module("__main__").isolate_environment()
        switches: list[str] = []
        file.write_text(json.dumps([*check_command(module, words, uid, switches), *switches]))
    finally:
        os._exit(0)


def check_command(module: str, words: list[str], uid: int, switches: list[str]) -> list[str]:
    """Validate a command line, and return the result, its stage and a message.

    Adds to `switches`, which are known even if a later stage fails.
    """
    stage = FLAGS
    try:
        if not module.startswith("vllm."):
            parse_words(importlib.import_module(f"{FAKE_PACKAGE}.options").parse_options, words)
            return [ACCEPTED, stage, ""]
        parser, serve_parser, command = create_parser()
        args = parse_words(parser.parse_args, words)
        switches += list_switches_on(serve_parser, args)
        command.validate(args)
        model = words[1]
        has_model = os.path.isabs(model) and os.access(os.path.join(model, "config.json"), os.R_OK)
        stage = CONFIGURATION
        config = build_config(command, args) if has_model else None
        stage = CONNECTORS
        if transfer := getattr(config or args, "kv_transfer_config", None):
            check_connectors(transfer, config)
        if config is None:
            return [NOT_CHECKED, CONFIGURATION, f"{model} is not a directory with a config.json on this node"]
    except Unavailable as e:
        return [NOT_CHECKED, stage, str(e)]
    except SystemExit as e:
        return [REJECTED if stage == FLAGS else NOT_CHECKED, stage, str(e)]
    except Exception as e:
        is_certain = not any(may_be_caused_by_sandbox(cause, uid) for cause in list_causes(e))
        return [REJECTED if is_certain else NOT_CHECKED, stage, describe_error(e)]
    return [ACCEPTED, stage, ""]


def create_parser() -> tuple[Any, Any, Any]:
    serve = importlib.import_module(SERVE_MODULE)
    try:
        parser = serve.FlexibleArgumentParser(prog="vllm")
        command = serve.ServeSubcommand()
        # This also loads the plug-ins.
        subparsers = parser.add_subparsers(dest="subparser")
        command.subparser_init(subparsers)
    except Exception as e:
        raise Unavailable(f"cannot load vLLM's parser: {type(e).__name__}: {e}") from None
    return parser, subparsers.choices["serve"], command


def list_switches_on(parser: Any, args: Namespace) -> list[str]:
    """Return the flags that `--no-…` would switch off. With the value None, vLLM chooses later."""
    actions = parser._option_string_actions
    flags = (flag for flag in actions if getattr(args, actions[flag].dest, False) is not False)
    return [flag.removeprefix("--no-") for flag in flags if flag.startswith("--no-")]


def parse_words(parse: Any, words: list[str]) -> Any:
    errors = io.StringIO()
    try:
        with contextlib.redirect_stderr(errors):
            return parse(words)
    except SystemExit:
        message = errors.getvalue().partition(": error: ")[2]
        raise SystemExit(message or "a flag such as --help makes vLLM exit") from None


def build_config(command: Any, args: Namespace) -> Any:
    """Run `vllm serve` until it has built its configuration, and import the scheduler that this names."""
    engine_args = importlib.import_module("vllm.engine.arg_utils").EngineArgs
    create_config = engine_args.create_engine_config
    configs = []

    def create_and_stop(*arguments: object, **options: object) -> NoReturn:
        configs.append(create_config(*arguments, **options))
        raise Stopped

    engine_args.create_engine_config = create_and_stop
    multiprocessing.process.BaseProcess.start = forbid_process  # type: ignore[method-assign, assignment]
    vars(importlib.import_module("vllm.model_executor.models.registry"))["_run_in_subprocess"] = inspect_model
    # vLLM binds its socket first, and the running rank may have it.
    vars(args).update(host="127.0.0.1", port=0, uds=None)
    try:
        command.cmd(args)
    except Stopped:
        pass
    except Exception as e:
        # vLLM reports a download that has failed as an invalid value.
        if name := next((name for name in list_repositories(args) if name in str(e)), None):
            raise Unavailable(f"{name} is not a directory on this node") from None
        raise
    if not configs:
        raise Unavailable("vLLM exited without a configuration")
    configs[0].scheduler_config.get_scheduler_cls()
    return configs[0]


def list_repositories(args: Namespace) -> list[str]:
    """Return the draft model, tokenizer and configuration that vLLM would download by their names."""
    values = vars(args)
    draft = values.get("speculative_config") or {}
    names = (draft.get("model"), values.get("tokenizer"), values.get("hf_config_path"))
    return [name for name in names if isinstance(name, str) and name and not os.path.isabs(name)]


def forbid_process(*_: object) -> NoReturn:
    raise Unavailable("vLLM starts other processes before it builds its configuration")


def inspect_model(inspect: Any) -> object:
    """Inspect the model's class in this process.

    vLLM would import everything again in another process, and report any error as an unsupported model.
    """
    try:
        return inspect()
    except Exception as e:
        raise Unavailable(f"cannot import the model's class: {type(e).__name__}: {e}") from None


def check_connectors(transfer: Any, config: Any) -> None:
    """Check the connector, the connectors inside it, and a store's backend."""
    factory = importlib.import_module("vllm.distributed.kv_transfer.kv_connector.factory").KVConnectorFactory
    connector = factory.get_connector_class(transfer)
    extra = transfer.kv_connector_extra_config
    for inner in extra.get("connectors", ()):
        check_connectors(type(transfer)(**inner), config)
    if connector.__name__ == STORE:
        backend = str(extra.get("backend", "mooncake")).lower()
        # The attributes with which the store's worker begins to choose its backend.
        worker = Placeholder(backend=backend, kv_role=transfer.kv_role)
        check_backend(connector.__module__.rpartition(".")[0], worker)
    if config and connector.__module__.startswith("vllm_ascend.") and connector.__name__ in CHECKED_CONSTRUCTORS:
        check_constructor(connector, transfer, config)


def check_backend(package: str, worker: Placeholder) -> None:
    module = importlib.import_module(f"{package}.pool_worker")
    backends = getattr(module, "backend_map", None)
    name: str = worker.backend
    if backends is None:
        return
    if name in backends:
        source = importlib.import_module(backends[name]["path"])
        getattr(source, backends[name]["name"])
        setattr(source, backends[name]["name"], stop)
        check_backend_conditions(module, worker)
    # That this backend is missing is reported by `yuanrong_backend.py`, with the cure.
    elif name != "yuanrong" or importlib.util.find_spec(f"{package}.backend.yuanrong_backend"):
        raise ValueError(f"vllm-ascend has no backend {name}, only {', '.join(backends)}")


def check_backend_conditions(module: Any, worker: Placeholder) -> None:
    """Run the worker's own assertions before it creates the backend, such as that about the driver's version."""
    try:
        module.KVPoolWorker._init_backend(worker, Placeholder(), {})
    except AssertionError:
        raise
    except (Stopped, Exception):
        # A release with other methods reports its conditions only at the start.
        return


def stop(*_: object, **__: object) -> NoReturn:
    raise Stopped


def check_constructor(connector: Any, transfer: Any, config: Any) -> None:
    """Construct the connector to test its settings.

    The worker's side checks its settings, and then fails here because it has no process group.
    """
    role = importlib.import_module("vllm.distributed.kv_transfer.kv_connector.v1").KVConnectorRole.WORKER
    config = copy.copy(config)
    config.kv_transfer_config = transfer
    try:
        connector(config, role, Placeholder())
    except (Stopped, Exception) as e:
        module = importlib.import_module(connector.__module__)
        if isinstance(e, (ValueError, AssertionError)) and list_frames(e)[-1].filename == module.__file__:
            raise


def may_be_caused_by_sandbox(error: BaseException, uid: int) -> bool:
    """Whether a real start, with its devices, files and network, may not have the error."""
    frames = list_frames(error)
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__))
    if any(module.partition(".")[0] in HOST_PACKAGES for module in modules):
        return True
    if isinstance(error, (FileNotFoundError, ModuleNotFoundError)):
        # For another user, a file that it may not read can seem to be missing.
        return os.geteuid() != uid
    if isinstance(error, RuntimeError):
        # Drivers report their errors as this type, from compiled code.
        return not (frames and (frames[-1].line or "").startswith("raise "))
    return isinstance(error, (OSError, ImportError, MemoryError))


def list_causes(error: BaseException | None) -> Iterator[BaseException]:
    """Return the error and those that led to it, also inside an error of Pydantic."""
    while error is not None:
        yield error
        for problem in list_validation_problems(error):
            inner = problem.get("ctx", {}).get("error")
            yield from list_causes(inner if isinstance(inner, Exception) else None)
        error = error.__cause__ or error.__context__


def list_validation_problems(error: Any) -> list[dict[str, Any]]:
    return list(error.errors()) if type(error).__name__ == "ValidationError" and hasattr(error, "errors") else []


def list_frames(error: BaseException) -> traceback.StackSummary:
    return traceback.extract_tb(error.__traceback__)


def describe_error(error: Exception) -> str:
    """Name the flag whose value was being converted, if any. argparse does that only for some types of error."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_code.co_name == "_get_value" and (
            flags := getattr(frame.f_locals.get("action"), "option_strings", ())
        ):
            return f"argument {flags[0]}: {type(error).__name__}: {error}"
    for problem in list_validation_problems(error):
        return ": ".join(
            [
                *map(str, problem["loc"]),
                problem["msg"].removeprefix("Value error, ").removeprefix("Assertion failed, "),
            ]
        )
    # An assertion may have no message.
    message = str(error).removeprefix("Error: ") or list_frames(error)[-1].line
    return f"{message}" if isinstance(error, (ValueError, TypeError)) else f"{type(error).__name__}: {message}"
