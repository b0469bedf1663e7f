import { randomBytes } from "node:crypto";
import type { Client } from "skeindb";
import { test } from "skeindb/vitest";
import { expect } from "vitest";
import { createShop } from "./shop.ts";

const ANN = { email: "ann@shop.example", password: "a long password" };

async function openShop(db: Client) {
  const shop = await createShop(db);
  const send = async (path: string, body?: object, token?: string) =>
    shop.request(path, {
      method: body ? "POST" : "GET",
      body: JSON.stringify(body),
      headers: token ? { authorization: `Bearer ${token}` } : {},
    });
  const register = async (user: typeof ANN): Promise<string> => {
    expect((await send("/users", user)).status).toBe(201);
    return (await (await send("/sessions", user)).json()).token;
  };
  return { send, register };
}

test("e-mail addresses are unique, passwords are hashed, and sessions expire", async ({ db }) => {
  const { send, register } = await openShop(db);
  const token = await register(ANN);
  const again = await send("/users", { ...ANN, email: "Ann@shop.example" });
  expect([again.status, await again.text()]).toEqual([409, "This email is taken."]);
  expect(JSON.stringify(await db.table("users").scan().toArray())).not.toContain(ANN.password);
  expect((await send("/sessions", { ...ANN, password: "a wrong password" })).status).toBe(401);
  expect((await send("/sessions", { ...ANN, email: "bob@shop.example" })).status).toBe(401);
  expect((await send("/orders")).status).toBe(401);

  const restarted = await openShop(db);
  expect((await restarted.send("/orders", undefined, token)).status).toBe(200);
  const { value, time, expires = 0 } = await db.table("sessions").get(token);
  expect(Math.floor((expires - time) / 1e6)).toBe(30 * 60);
  await db.table("sessions").put(token, value, { expires: new Date(time / 1000) });
  expect((await send("/orders", undefined, token)).status).toBe(401);
});

test("20 concurrent orders for a stock of 15 sell exactly 15", async ({ db, skein }) => {
  const { send, register } = await openShop(db);
  const [ann, bob] = [await register(ANN), await register({ ...ANN, email: "bob@shop.example" })];
  await skein.command("put", "stock", "apples", "15");
  const feed = await send("/feed");

  const order = async (quantity: number) =>
    (await send("/orders", { sku: "apples", quantity }, ann)).status;
  expect(await order(-1)).toBe(400);
  const statuses = await Promise.all(Array(20).fill(1).map(order));
  expect(statuses.sort()).toEqual([...Array(15).fill(201), ...Array(5).fill(409)]);
  expect((await db.table("stock").get("apples")).value).toBe(0);
  expect(await (await send("/orders", undefined, ann)).json()).toHaveLength(15);
  expect(await (await send("/orders", undefined, bob)).json()).toEqual([]);

  let events = "";
  for await (const text of feed.body!.pipeThrough(new TextDecoderStream())) {
    if ((events += text).includes('"left":0')) break;
  }
  expect(events.match(/^data: /gm)).toHaveLength(15);
});

test("a photo is streamed", async ({ db }) => {
  const { send } = await openShop(db);
  const bytes = randomBytes(5 << 20);
  await db.table("photos").upload("apples", bytes, { contentType: "image/png" });
  const photo = await send("/photos/apples");
  expect(photo.headers.get("content-type")).toBe("image/png");
  expect(bytes.equals(new Uint8Array(await photo.arrayBuffer()))).toBe(true);
  expect((await send("/photos/pears")).status).toBe(404);
});
