import { randomUUID, scrypt, timingSafeEqual } from "node:crypto";
import { promisify } from "node:util";
import { type Context, Hono } from "hono";
import { HTTPException } from "hono/http-exception";
import { streamSSE } from "hono/streaming";
import { type Client, Duplicate } from "skeindb";
import { z } from "zod";

const Credentials = z.object({ email: z.email().toLowerCase(), password: z.string().min(8) });
const User = z.object({ email: z.email(), salt: z.string(), hash: z.hex() });
const Item = z.object({ sku: z.string().max(100), quantity: z.int().positive() });
const Order = Item.extend({ user: z.string(), placed: z.coerce.date() });
const deriveKey = promisify<string, string, number, Buffer>(scrypt);

export async function createShop(db: Client) {
  const existOk = true;
  const users = await db.createTable("users", { model: User, unique: ["email"], existOk });
  const sessions = await db.createTable<string>("sessions", { ttl: "30m", existOk });
  const stock = await db.createTable("stock", { model: z.int().nonnegative(), existOk });
  const orders = await db.createTable("orders", { model: Order, indexes: ["user"], existOk });
  const photos = await db.createTable("photos", { existOk });

  async function authenticate(c: Context) {
    const session = await sessions.get(c.req.header("authorization")?.replace("Bearer ", "") ?? "");
    if (!session.exists) throw new HTTPException(401, { message: "Log in first." });
    return session.value;
  }

  return new Hono()
    .post("/users", async (c) => {
      const { email, password } = Credentials.parse(await c.req.json());
      const [id, salt] = [randomUUID(), randomUUID()];
      const hash = (await deriveKey(password, salt, 32)).toString("hex");
      await users.create(id, { email, salt, hash });
      return c.json({ id }, 201);
    })
    .post("/sessions", async (c) => {
      const { email, password } = Credentials.parse(await c.req.json());
      const [user] = await users.query("email", { is: email }).toArray();
      const hash = await deriveKey(password, user?.value.salt ?? "", 32);
      if (!user || !timingSafeEqual(hash, Buffer.from(user.value.hash, "hex"))) {
        return c.text("Wrong e-mail address or password.", 401);
      }
      const token = randomUUID();
      await sessions.put(token, user.key);
      return c.json({ token }, 201);
    })
    .post("/orders", async (c) => {
      const [user, item] = [await authenticate(c), Item.parse(await c.req.json())];
      const id = randomUUID();
      await db.transact(async (tx) => {
        const left = (await tx.get(stock, item.sku)).value ?? 0;
        if (left < item.quantity) throw new HTTPException(409, { message: `Only ${left} left.` });
        tx.put(stock, item.sku, left - item.quantity);
        tx.create(orders, id, { ...item, user, placed: new Date() });
      }, { tries: 50 });
      return c.json({ id }, 201);
    })
    .get("/orders", async (c) => {
      const rows = await orders.query("user", { is: await authenticate(c) }).toArray();
      return c.json(rows.map(({ key, value }) => ({ id: key, ...value })));
    })
    .get("/photos/:sku", async (c) => {
      const photo = await photos.download(c.req.param("sku"));
      if (!photo) return c.notFound();
      return c.body(photo.stream(), 200, { "content-type": photo.contentType });
    })
    .get("/feed", async (c) => {
      const [since, stop] = [await stock.now(), new AbortController()];
      return streamSSE(c, async (stream) => {
        stream.onAbort(() => stop.abort());
        try {
          for await (const { key, value } of stock.watch({ since, signal: stop.signal })) {
            await stream.writeSSE({ data: JSON.stringify({ sku: key, left: value ?? 0 }) });
          }
        } catch (error) {
          if (!stream.aborted) throw error;
        }
      });
    })
    .onError((error, c) => {
      if (error instanceof HTTPException) return error.getResponse();
      if (error instanceof Duplicate) return c.text(`This ${error.index} is taken.`, 409);
      if (error instanceof z.ZodError) return c.text(z.prettifyError(error), 400);
      if (error instanceof SyntaxError) return c.text("The body must be JSON.", 400);
      console.error(error);
      return c.text("Internal error.", 500);
    });
}
