"""Find and kill the processes of a node's relay."""

import asyncio
import contextlib

import psutil


def list_relay_processes(node, name="router"):
    first = psutil.Process(node.pids()[name])
    return [first, *first.children()]


def have_ended(processes):
    return not any(each.is_running() and each.status() != psutil.STATUS_ZOMBIE for each in processes)


@contextlib.contextmanager
def killing_successors(node):
    """Kill each new first process of the relay during the block, before it can serve."""

    async def watch():
        daemon = psutil.Process(node.process.pid)
        known = set(daemon.children())
        while True:
            for child in set(daemon.children()) - known:
                with contextlib.suppress(psutil.Error):
                    if any("relay/__main__.py" in word for word in child.cmdline()):
                        child.kill()
            await asyncio.sleep(0.02)

    task = asyncio.create_task(watch())
    try:
        yield
    finally:
        task.cancel()
