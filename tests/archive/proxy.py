"""The way to a server on loopback. While this does not run, the server is away.

    proxy.py PORT SERVER_PORT
"""

import asyncio
import sys


async def pass_on(source, target):
    try:
        while piece := await source.read(1 << 16):
            target.write(piece)
            await target.drain()
    except ConnectionError:
        pass  # The other end has gone, which ends both ways.
    finally:
        target.close()


async def main(port, server_port):
    async def open_way(client, to_client):
        try:
            server, to_server = await asyncio.open_connection("127.0.0.1", server_port)
        except OSError:
            to_client.close()
            return
        await asyncio.gather(pass_on(client, to_server), pass_on(server, to_client))

    door = await asyncio.start_server(open_way, "127.0.0.1", port)
    await door.serve_forever()


asyncio.run(main(int(sys.argv[1]), int(sys.argv[2])))
