"""Compare the routes and the sampling parameters of an installed vLLM with the relay's tables."""

import json
import re
import subprocess
from fnmatch import fnmatchcase
from pathlib import Path

from yrnode.injected.middleware import sampling
from yrnode.relay.protocol.paths import INFERENCE_PATHS, PathKind, classify_path, may_reach_engine

ADMINISTRATION = (
    *("*/abort_requests", "/checkpoint/*", "/collective_rpc", "*/fault_tolerance/apply", "*_lora_adapter"),
    *("*weight*", "*_elastic_ep", "/pause", "/resume", "/sleep", "/wake_up", "/release_kv_cache_memory"),
    *("/reset_*_cache", "/start_profile", "/stop_profile", "/ping"),
)
"""The routes with POST that are not meant for clients."""
NOT_RESUMABLE_FIELDS = {
    *("n", "logprobs", "logprob_token_ids", "prompt_logprobs", "prompt_logprob_token_ids", "prompt_logprob_start"),
    *("bad_words", "trace_decode_token_ids"),
}
_POST_ROUTE = re.compile(r'(?:@\w+\.post|\.api_route|\.add_api_route)\(\s*(?:path=)?"(/[^"]*)"')
"""The source has all routes, whereas a server has only those of its model and its flags."""
_DESCRIBE = """
import json, runpy, sys
import vllm.sampling_params as module

can_resume = runpy.run_path(sys.argv[1])["can_resume"]
cases = [{}, {"bad_words": []}, {"seed": 1, "stop": ["a"], "min_tokens": 2}, {"bad_words": ["a b"]}, {"logprobs": 0}]
verdicts = [can_resume(module.SamplingParams(**fields)) for fields in cases]
print(json.dumps([module.__file__, module.SamplingParams.__struct_fields__, verdicts]))
"""


def assert_is_known(python, env=None):
    output = subprocess.check_output([python, "-c", _DESCRIBE, sampling.__file__], env=env, text=True)
    file, fields, verdicts = json.loads(output.splitlines()[-1])
    public = {name for name in fields if not name.startswith("_")}
    assert public - sampling.RESUMABLE_FIELDS - NOT_RESUMABLE_FIELDS == set(), "decide whether these can resume"
    assert verdicts == [True, True, True, False, False]

    sources = Path(file).with_name("entrypoints").rglob("*.py")
    routes = {path for source in sources for path in _POST_ROUTE.findall(source.read_text())}
    assert {"/v1/chat/completions", "/v1/embeddings", "/tokenize"} <= routes
    assert [path for path in sorted(routes) if not _is_known_route(path)] == [], (
        "add these to relay/protocol/paths.py"
    )


def _is_known_route(path):
    if classify_path(path) is PathKind.CLIENT:
        return path in INFERENCE_PATHS or not may_reach_engine("POST", path)
    return any(fnmatchcase(path, pattern) for pattern in ADMINISTRATION)
