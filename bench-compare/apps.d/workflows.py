"""Workflows on DBOS. Arguments: URL of the database, clients, seconds.

Prints workflows per second, and their p50 in microseconds. The clients are threads in one process
for each core, because of Python's interpreter lock.
"""
import multiprocessing
import os
import statistics
import sys
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

from dbos import DBOS, SQLAlchemyDatasource
from sqlalchemy import text

url, clients, seconds = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
processes = min(clients, len(os.sched_getaffinity(0)))
threads = clients // processes
fork = multiprocessing.get_context("fork")
migrating, warm = fork.Lock(), fork.Barrier(processes, timeout=40)


def measure(number):
    with migrating:
        DBOS(config={"name": "shop", "system_database_url": url, "sys_db_pool_size": threads + 4,
                     "executor_id": f"{os.getpid()}", "log_level": "ERROR"})
        source = SQLAlchemyDatasource.create(url, engine_kwargs={"pool_size": threads})

        # Serializable, its default, would make these inserts fail and repeat for no reason.
        @source.transaction(isolation_level="READ COMMITTED")
        def step(n):
            source.sql_session().execute(text("INSERT INTO orders (n) VALUES (:n)"), {"n": n})

        @DBOS.workflow()
        def steps():
            for n in range(10):
                step(n)

        DBOS.launch()

    def client(until):
        took = []
        while (began := time.monotonic()) < until:
            steps()
            took.append(time.monotonic() - began)
        return took

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(lambda _: steps(), range(threads)))
        warm.wait()
        start = time.monotonic()
        took = sum(pool.map(client, [start + seconds] * threads), [])
        rate = len(took) / (time.monotonic() - start)
    DBOS.destroy()
    return rate, took


with ProcessPoolExecutor(processes, fork) as executor:
    rates, times = zip(*executor.map(measure, range(processes)))
print(sum(rates), statistics.median(sum(times, [])) * 1e6)
