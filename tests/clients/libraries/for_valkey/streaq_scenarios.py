"""Runs tasks through streaQ, whose queue is a library of functions. run.py starts the server and runs these tests."""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

import anyio
from streaq import StreaqRetry, TaskStatus, Worker  # type: ignore[import-not-found]

URL = os.environ["SERVER_URL"]
TIMEOUT_SECONDS = 30


def new_worker(queue: str, **options: object) -> Worker:
    return Worker(redis_url=URL, queue_name=queue, handle_signals=False, **options)


@asynccontextmanager
async def running(*workers: Worker) -> AsyncIterator[None]:
    """Runs the workers for the duration of a block."""
    async with anyio.create_task_group() as group:
        for worker in workers:
            await group.start(worker.run_async)
        yield
        group.cancel_scope.cancel()


async def double(number: int) -> int:
    return 2 * number


def test_two_workers_run_each_of_100_tasks_once() -> None:
    numbers: list[int] = []

    async def record(number: int) -> None:
        numbers.append(number)

    async def run() -> None:
        workers = [new_worker("once"), new_worker("once")]
        recorder, _ = [worker.task(record) for worker in workers]
        async with running(*workers):
            await workers[0].enqueue_many([recorder.enqueue(number) for number in range(100)])
            with anyio.fail_after(TIMEOUT_SECONDS):
                while await workers[0].queue_size() > 0:
                    await anyio.sleep(0.05)

    asyncio.run(run())
    assert sorted(numbers) == list(range(100))


def test_a_delayed_task_runs_after_its_time() -> None:
    async def now() -> float:
        return time.time()

    async def run() -> None:
        worker = new_worker("delayed")
        clock = worker.task(now)
        async with running(worker):
            start = time.time()
            task = await clock.enqueue().start(delay=timedelta(seconds=1))
            # streaQ rounds times down to milliseconds.
            assert (await task.result(TIMEOUT_SECONDS)).result >= start + 0.999

    asyncio.run(run())


def test_a_failed_task_is_retried() -> None:
    attempts: list[None] = []

    async def fail_once() -> None:
        attempts.append(None)
        if len(attempts) == 1:
            raise StreaqRetry("the first attempt fails", delay=timedelta(milliseconds=100))

    async def run() -> None:
        worker = new_worker("retried")
        flaky = worker.task(fail_once)
        async with running(worker):
            task = await flaky.enqueue()
            result = await task.result(TIMEOUT_SECONDS)
            assert (result.success, result.tries) == (True, 2)

    asyncio.run(run())


def test_a_dependent_task_gets_the_result_or_the_failure_of_its_predecessor() -> None:
    async def fail() -> int:
        raise ValueError("this task always fails")

    async def run() -> None:
        worker = new_worker("dependent")
        doubler = worker.task(double)
        failing = worker.task(fail)
        async with running(worker):
            doubled = await doubler.enqueue(1).then(doubler).then(doubler)
            assert (await doubled.result(TIMEOUT_SECONDS)).result == 8

            predecessor = failing.enqueue()
            dependent = await doubler.enqueue(1).start(after=predecessor.id)
            await predecessor
            assert not (await dependent.result(TIMEOUT_SECONDS)).success

    asyncio.run(run())


def test_tasks_with_a_higher_priority_run_first() -> None:
    order: list[str] = []

    async def record(priority: str) -> None:
        order.append(priority)

    async def run() -> None:
        producer, worker = [new_worker("priorities", priorities=["low", "high"], concurrency=1) for _ in range(2)]
        recorder = producer.task(record)
        worker.task(record)
        async with producer:
            tasks = [await recorder.enqueue(priority).start(priority=priority) for priority in ["low", "high"] * 3]
            async with running(worker):
                for task in tasks:
                    await task.result(TIMEOUT_SECONDS)

    asyncio.run(run())
    assert order == ["high"] * 3 + ["low"] * 3


def test_a_running_task_is_aborted() -> None:
    async def run() -> None:
        started = asyncio.Event()

        async def hang() -> None:
            started.set()
            await anyio.sleep_forever()

        worker = new_worker("aborted")
        hanging = worker.task(hang)
        async with running(worker):
            task = await hanging.enqueue()
            await started.wait()
            assert await task.status() == TaskStatus.RUNNING
            assert await task.abort(TIMEOUT_SECONDS)

    asyncio.run(run())
