// A peer that the test plays: a function returns the answer to each request, in the format of
// clients/vectors/README.md. With `broken`, the connection closes after the body's last byte.

import { once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";

export const written = { status: 200, headers: { "value-txclock": "7" } };

export async function stage(t, play) {
  const server = createServer(async (request, response) => {
    const { method, url, headers } = request;
    const body = await text(request);
    if (url === "/flock") return response.end(JSON.stringify(peer.flock));
    const { pathname: path, searchParams: query } = new URL(url, "http://stage");
    const asked = { method, url, path, query, headers, body };
    peer.asked.push(asked);
    const answer = await play(asked);
    if (answer === "lost") return request.socket.destroy();
    const problem = { type: `urn:skein:problem:${answer.problem}`, detail: "on stage" };
    const sent = answer.problem ? JSON.stringify(problem) : (answer.body ?? "");
    response.writeHead(answer.status, answer.headers);
    if (answer.broken) response.write(sent, () => request.socket.end());
    else response.end(sent);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const address = `127.0.0.1:${server.address().port}`;
  const flock = {
    cell: "0xC",
    peers: [{ host: "0x1", httpAddr: address }],
    cohorts: [{ leader: "0x1", hosts: ["0x1"] }],
  };
  const peer = { address, flock, asked: [], hangUp: () => server.closeAllConnections() };
  t.after(() => server.close().closeAllConnections());
  return peer;
}
