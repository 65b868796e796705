"""Runs jobs through Sidekiq from end to end. run.py starts the server and runs these tests."""

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

URL = os.environ["SERVER_URL"]
ENVIRONMENT = {**os.environ, "REDIS_URL": URL}


def ruby(code: str) -> str:
    """Runs Ruby code that can use the jobs and Sidekiq's API, and returns its output."""
    command = ["ruby", "-r./sidekiq_jobs", "-rsidekiq/api", "-e", code]
    return subprocess.run(command, env=ENVIRONMENT, check=True, stdout=subprocess.PIPE, text=True).stdout


def results(name: str, count: int) -> list[str]:
    """Waits for the first results in a list."""
    return ruby(f"Sidekiq.redis {{ |redis| {count}.times {{ puts redis.blpop('{name}', timeout: 50).last }} }}").split()


@contextmanager
def worker() -> Iterator[None]:
    """Runs Sidekiq for the duration of a test."""
    with subprocess.Popen(["sidekiq", "--require", "./sidekiq_jobs.rb", "--concurrency", "4"], env=ENVIRONMENT) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


@worker()
def test_each_of_500_jobs_runs_once() -> None:
    ruby("500.times { |n| Record.perform_async('once', n) }")
    assert sorted(map(int, results("once", 500))) == list(range(500))
    assert ruby("print Sidekiq::Queue.new.size, Sidekiq.redis { |redis| redis.llen('once') }") == "00"


@worker()
def test_a_scheduled_job_runs_after_its_time() -> None:
    due = time.time() + 5
    ruby(f"RecordTime.perform_at({due}, 'scheduled')")
    assert float(results("scheduled", 1)[0]) >= due


@worker()
def test_a_failed_job_is_retried() -> None:
    ruby("FailOnce.perform_async('retried')")
    assert results("retried", 1) == ["2"]
    assert ruby("print Sidekiq::RetrySet.new.size") == "0"
