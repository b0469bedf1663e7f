"""Spark and Celery. They run if they are installed, as `test.sh --heavy` does."""

import os
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from cell import eventually

import skeindb

TASKS = """
import os, celery, skeindb
app = celery.Celery(broker="filesystem://")
app.conf.broker_transport_options = {{"data_folder_in": ".", "data_folder_out": "."}}
table = skeindb.connect("{address}").table({table})
table.get("opens a connection before the fork")

@app.task
def count(number):
    table.add("count")
    table.put(f"process {{os.getpid()}}", number)
"""


def test_celery_workers_use_a_client_from_before_their_fork(solo, table, tmp_path):
    pytest.importorskip("celery")
    (tmp_path / "tasks.py").write_text(TASKS.format(address=solo.http, table=table._id))
    send = "import tasks; [tasks.count.delay(n) for n in range(40)]"
    subprocess.run([sys.executable, "-c", send], cwd=tmp_path, check=True)
    command = "-m celery -A tasks worker --pool prefork -c 2 --prefetch-multiplier 40".split()
    worker = subprocess.Popen([sys.executable, *command], cwd=tmp_path)

    def check():
        assert table.get("count").value == 40

    try:
        eventually(check, 90)
    finally:
        worker.terminate()
        worker.wait()
    processes = [row.key for row in table.scan(prefix="process")]
    assert processes and f"process {worker.pid}" not in processes


def test_spark_sums_exactly_while_money_moves(solo, db, table, monkeypatch):
    sql = pytest.importorskip("pyspark.sql")
    from skeindb.spark import SkeinDataSource

    rows = int(os.environ.get("SKEIN_SPARK_ROWS", 1_000_000))
    for start in range(0, rows, 5000):
        batch = skeindb.Batch()
        for number in range(start, start + 5000):
            batch.put(table, f"{number:010}", {"balance": 100, "note": "x" * 66})
        db.commit(batch)
    stop = threading.Event()

    def move():
        moves = 0
        while not stop.wait(0.005):
            giver, taker = (f"{number:010}" for number in random.sample(range(rows), 2))
            batch = skeindb.Batch().add(table, giver, -7, at="/balance")
            db.commit(batch.add(table, taker, 7, at="/balance"))
            moves += 1
        return moves

    monkeypatch.setenv("PYSPARK_PYTHON", sys.executable)
    monkeypatch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
    spark = (
        sql.SparkSession.builder.master("local[2]").config("spark.ui.enabled", False).getOrCreate()
    )
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(move)
        try:
            spark.dataSource.register(SkeinDataSource)
            reader = spark.read.format("skein").options(contacts=solo.http, table=table.name)
            totals = (
                "count(*)",
                "sum(balance)",
                "count(distinct spark_partition_id)",
                "min(balance) < 100",
            )
            for frame in reader.load(), reader.schema("balance long, key string").load():
                frame = frame.selectExpr("balance", "spark_partition_id() as spark_partition_id")
                assert tuple(frame.selectExpr(*totals).first()) == (rows, 100 * rows, 16, True)
        finally:
            stop.set()
            spark.stop()
    assert 10 < writer.result()
