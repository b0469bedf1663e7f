import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";
import { test } from "skeindb/vitest";
import { expect, onTestFinished } from "vitest";

const ANN = { email: "ann@shop.example", password: "a long password" };
const PAYMENT_KEY = "key-for-tests";

/** Starts a payment service that responds with the queued `statuses`, and then with 200. */
async function mockPayments() {
  const statuses: number[] = [];
  const requests: object[] = [];
  const server = createServer(async (request, response) => {
    requests.push({ path: request.url, body: await json(request) });
    const isAuthorised = request.headers.authorization === `Bearer ${PAYMENT_KEY}`;
    response.writeHead(isAuthorised ? (statuses.shift() ?? 200) : 401).end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  onTestFinished(() => void server.close());
  return { host: `127.0.0.1:${(server.address() as AddressInfo).port}`, statuses, requests };
}

test("only the right password logs in", async ({ skein, db }) => {
  await skein.command("schema", "apply", "checkout.schema", "--wait");
  await skein.deploy("checkout.ts");
  await db.call("checkout", "signUp", ANN);
  expect(await db.call("checkout", "logIn", ANN)).toHaveProperty("token");
  expect(JSON.stringify(await db.table("users").scan().toArray())).not.toContain(ANN.password);
  for (const [handler, input, status] of [
    ["signUp", { ...ANN, email: "Ann@shop.example" }, 409],
    ["logIn", { ...ANN, password: "a wrong password" }, 403],
    ["logIn", { ...ANN, email: "bob@shop.example" }, 403],
    ["logIn", { password: ANN.password }, 400],
    ["buy", { token: "forged", sku: "tea", count: 1 }, 403],
  ] as const) {
    await expect(db.call("checkout", handler, input)).rejects.toMatchObject({ status });
  }
});

test("stock is sold only if the payment succeeds", async ({ skein, db }) => {
  const { host, statuses, requests } = await mockPayments();
  await skein.command("schema", "apply", "checkout.schema", "--wait");
  await skein.deploy("checkout.ts", {
    secrets: { PAYMENT_KEY, PAYMENT_URL: `http://${host}` },
    allow: { fetch: [host] },
  });
  await db.table("products").put("tea", { cents: 250, stock: 3 });
  await db.call("checkout", "signUp", ANN);
  const { token } = await db.call<{ token: string }>("checkout", "logIn", ANN);
  const cart = { token, sku: "tea", count: 2 };
  const buy = () => db.call<{ id: string }>("checkout", "buy", cart, { timeout: 60_000 });

  for (const { responses, status, stock } of [
    { responses: [402], status: "cancelled", stock: 3 },
    { responses: [503, 503, 503], status: "cancelled", stock: 3 },
    { responses: [503, 200], status: "paid", stock: 1 },
  ]) {
    statuses.push(...responses);
    const { id } = await buy();
    expect((await db.table("orders").get(id)).value).toMatchObject({ status });
    expect((await db.table("products").get("tea")).value).toMatchObject({ stock });
    expect(requests.splice(0)).toMatchObject([
      ...responses.map(() => ({ path: "/charge", body: { id, cents: 500 } })),
      ...(status === "paid" ? [] : [{ path: "/void", body: { id } }]),
    ]);
  }
  await expect(buy()).rejects.toMatchObject({ status: 409, detail: "only 1 left" });
  expect(requests).toEqual([]);
});
