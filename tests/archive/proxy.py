"""TCP proxy to a loopback server. Tests stop it to simulate an outage.

    proxy.py PORT SERVER_PORT
"""

import asyncio
import sys


async def forward(source, target):
    try:
        while chunk := await source.read(1 << 16):
            target.write(chunk)
            await target.drain()
    except ConnectionError:
        pass  # The peer disconnected; closing the target ends both directions.
    finally:
        target.close()


async def main(port, server_port):
    async def handle_client(client, to_client):
        try:
            server, to_server = await asyncio.open_connection("127.0.0.1", server_port)
        except OSError:
            to_client.close()
            return
        await asyncio.gather(forward(client, to_server), forward(server, to_client))

    listener = await asyncio.start_server(handle_client, "127.0.0.1", port)
    await listener.serve_forever()


asyncio.run(main(int(sys.argv[1]), int(sys.argv[2])))
