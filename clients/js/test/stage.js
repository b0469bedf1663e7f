// A mock peer: a function returns the response to each request, in the format of
// clients/vectors/README.md. With `broken`, the connection closes after the body's last byte.

import { once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";

export const written = { status: 200, headers: { "value-txclock": "7" } };

export async function stage(t, play) {
  const server = createServer(async (request, response) => {
    const { method, url, headers } = request;
    const body = await text(request);
    peer.tokens.push(headers.authorization);
    if (url === "/flock") return response.end(JSON.stringify(peer.flock));
    const { pathname: path, searchParams: query } = new URL(url, "http://stage");
    const asked = { method, url, path, query, headers, body };
    peer.asked.push(asked);
    const reply = await play(asked);
    if (reply === "lost") return request.socket.destroy();
    const problem = { type: `urn:skein:problem:${reply.problem}`, detail: "on stage" };
    const sent = reply.problem ? JSON.stringify(problem) : (reply.body ?? "");
    response.writeHead(reply.status, reply.headers);
    if (reply.broken) response.write(sent, () => request.socket.end());
    else response.end(sent);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const address = `127.0.0.1:${server.address().port}`;
  const flock = {
    cell: "0xC",
    peers: [{ host: "0x1", httpAddr: address }],
    cohorts: [{ leader: "0x1", hosts: ["0x1"] }],
  };
  const hangUp = () => server.closeAllConnections();
  const peer = { address, flock, asked: [], tokens: [], hangUp };
  t.after(() => server.close().closeAllConnections());
  return peer;
}
