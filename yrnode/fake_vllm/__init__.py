"""The fake vLLM: a small program that looks like `vllm serve` to a supervisor.

It generates nonsense, except for the simple prompts of `text_model.py`. Its processes, ports, metrics, exit codes,
failures and leftovers are those of vLLM 0.32.
It does not import the rest of yrnode. It can also fail on request:

- SIGUSR2 to an EngineCore starts a busy loop (CPU in use, no progress, /health 200), another SIGUSR2 ends it.
- SIGUSR2 to a Worker breaks its connection to the external cache: requests that load blocks from it wait forever,
  others finish. Another SIGUSR2 repairs the connection for new requests.
- A request with `[fake:stuck]` in its prompt waits forever, as after a lost KV transfer, while others are answered.
- A request with `[fake:crash]` in its prompt raises an exception in the EngineCore. With
  `--enable-fault-tolerance` all ranks of its group get the exception, and wait for an instruction.
- `--fake-faults DIR` reads any other fault from files. yrnode/fake_vllm/faults.py lists them.

FAKE_VLLM_VERSION selects another version: 0.33.0 adds `--watchdog-config`, 0.34.0 adds `scale_down` and
moves fault tolerance below /v1, 0.35.0 adds /health_generate. 0.18.0 still accepts `--data-parallel-rank` for a
model without experts.

Its own options, with times in seconds:

  --fake-import-time        time before the start, in which SIGTERM ends it at once
  --fake-load-time          time to load the model, in which SIGTERM has no effect
  --fake-token-time         duration of a step
  --fake-prefill-rate       prompt tokens per second
  --fake-handshake-timeout  how long a rank waits for rank 0
  --fake-death-linger       time between the death of the engine and the exit, with status 503
  --fake-busy-file          while this file exists, the device's memory is in use, and the start fails
  --fake-dense              a model without experts, whose engines work independently of each other
  --fake-task               what the model does: generate, chat (no text completions), embed, score, classify,
                            token_classify or transcription. `--runner pooling` alone means embed
  --fake-decode-only        a consumer dies of a prompt that no prefill rank has computed, as quantized models do
  --fake-hang-on-term       after SIGTERM, wait for clients that get no answer, as vLLM sometimes does
  --fake-block-bytes        size of a block in the external cache
  --fake-block-size         tokens in a block, whatever `--block-size` says, as for a model with Mamba layers
  --fake-keep-read          use blocks of the external cache in place, without a copy
  --fake-scale-down-time    duration of `scale_down`
  --fake-join-timeout       how long an engine waits for the others to get the same instruction (from 0.34)
  --fake-recovery-file      while this file contains `fail` or `hang`, `retry` and `scale_down` do that
"""
