"""The fake sample proxy with a fault of 0.23 and 0.26: a request that is cancelled in prefill counts for ever."""

import asyncio

# As a script, it finds the modules beside it.
import ascend_proxy


class LeakingProxy(ascend_proxy.Proxy):
    async def _send(self, kind, *request):
        try:
            return await super()._send(kind, *request)
        except asyncio.CancelledError:
            if kind == "prefill":
                self.requests += 1
                print("lost a request", flush=True)
            raise


if __name__ == "__main__":
    ascend_proxy.Proxy = LeakingProxy
    ascend_proxy.main()
