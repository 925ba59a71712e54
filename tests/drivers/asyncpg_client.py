"""A client with asyncpg: asyncpg_client.py URL|HOST:PORT,...

With a list of addresses, it connects by the function in docs/clients.md.
"""

import asyncio
import socket
import sys

import asyncpg


async def connect(*_, **options):
    for server in sys.argv[1].split(","):
        host, port = server.split(":")
        try:
            connection = await asyncpg.connect(
                host=host, port=port, timeout=2, target_session_attrs="read-write", **options)
        except (OSError, asyncpg.PostgresError, asyncpg.TargetServerAttributeNotMatched):
            continue
        tcp = connection._transport.get_extra_info("socket")
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 3000)
        if await connection.fetchval("SHOW transaction_read_only") == "off":
            return connection
        connection.terminate()
    raise ConnectionError("no server accepts writes")


async def main():
    if "://" in sys.argv[1]:
        pool = asyncpg.create_pool(sys.argv[1], min_size=1)
    else:
        pool = asyncpg.create_pool(connect=connect, min_size=1, user="postgres")
    async with pool:
        for sql in sys.stdin:
            while True:
                try:
                    await pool.execute(sql)
                    break
                except (OSError, asyncpg.PostgresError, asyncpg.InterfaceError):
                    await asyncio.sleep(0.1)
            print(flush=True)


asyncio.run(main())
