"""A writer with psycopg_pool: psycopg_writer.py URL STATEMENT"""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
from psycopg_pool import ConnectionPool

CONNECTIONS = 3
ended = threading.Event()


def write(pool):
    commits = 0
    while not ended.wait(0.1):
        try:
            with pool.connection() as connection:
                connection.execute(sys.argv[2], prepare=True)
            commits += 1
        except psycopg.Error as error:
            print(f"error {error.sqlstate}: {error}", file=sys.stderr)
    return commits


with ConnectionPool(sys.argv[1], min_size=CONNECTIONS) as pool, ThreadPoolExecutor() as threads:
    counts = threads.map(write, [pool] * CONNECTIONS)
    sys.stdin.read()
    ended.set()
    print(sum(counts))
