// Sign-up, login, and a checkout saga that compensates for a failed payment.

import { digest, pbkdf2, timingSafeEqual } from "skein:crypto";
import type { Allow, Db, Flow, Limits } from "skeindb/app";
import * as z from "zod/mini";

export const allow: Allow = { fetch: ["api.pay.example"] };
export const limits: Limits = { cpuMillis: 10_000 };

type User = { email: string; salt: string; hash: string };
type Product = { cents: number; stock: number };

const Credentials = z.object({
  email: z.email().check(z.toLowerCase()),
  password: z.string().check(z.minLength(8)),
});
const Cart = z.object({ token: z.string(), sku: z.string(), count: z.int().check(z.positive()) });

function parse<T>(schema: z.ZodMiniType<T>, input: unknown): T {
  const result = schema.safeParse(input);
  return result.success ? result.data : refuse(400, z.prettifyError(result.error));
}

// The minimum that OWASP recommends for PBKDF2 with SHA-256.
const ITERATIONS = 600_000;
const hashPassword = (password: string, salt: string) =>
  pbkdf2("SHA-256", password, salt, ITERATIONS, 32).toHex();
const sessionKey = (token: string) => digest("SHA-256", token).toHex();

export function signUp(input: unknown, db: Db) {
  const { email, password } = parse(Credentials, input);
  const salt = crypto.randomUUID();
  // The unique index rejects a duplicate address with 409.
  db.create("users", db.id("users"), { email, salt, hash: hashPassword(password, salt) });
}

export function logIn(input: unknown, db: Db) {
  const { email, password } = parse(Credentials, input);
  const [user] = db.query<User>("users", "email", { is: email });
  const hash = hashPassword(password, user?.value.salt ?? "no such user");
  if (!user || !timingSafeEqual(hash, user.value.hash)) throw refuse(403, "invalid credentials");
  const token = crypto.randomUUID();
  db.put("sessions", sessionKey(token), user.key, { expiresIn: "30m" });
  return { token };
}

function changeStock(db: Db, sku: string, change: number): Product {
  const product = db.get<Product>("products", sku) ?? refuse(404, `unknown product ${sku}`);
  if (product.stock + change < 0) throw refuse(409, `only ${product.stock} left`);
  db.put("products", sku, { ...product, stock: product.stock + change });
  return product;
}

async function callPayments(flow: Flow, path: string, body: object) {
  const headers = { authorization: `Bearer ${flow.secret("PAYMENT_KEY")}` };
  const { status } = await flow.fetch(new URL(path, flow.secret("PAYMENT_URL")), { headers, body });
  if (status === 402) throw refuse(402, "the card was declined"); // A refusal is not retried.
  if (status !== 200) throw new Error(`the payment service returned ${status}`);
}

export async function buy(input: unknown, flow: Flow) {
  const { token, sku, count } = parse(Cart, input);
  const order = await flow.transaction("reserve", (db) => {
    const user = db.get<string>("sessions", sessionKey(token)) ?? refuse(403, "log in first");
    const cents = changeStock(db, sku, -count).cents * count;
    const order = { id: db.id("orders"), user, sku, count, cents, status: "pending" };
    db.create("orders", order.id, order);
    return order;
  });
  const { id, user, cents } = order;
  try {
    const charge = () => callPayments(flow, "/charge", { id, user, cents });
    await flow.step("charge", charge, { attempts: 3 });
  } catch (error) {
    flow.log(`cancelling order ${id}:`, error);
    await flow.transaction("release", (db) => {
      changeStock(db, sku, count);
      db.put("orders", id, { ...order, status: "cancelled" });
    });
    // The charge may have succeeded even though its response was lost.
    await flow.step("void", () => callPayments(flow, "/void", { id }));
    return { id, status: "cancelled" };
  }
  await flow.transaction("confirm", (db) => db.put("orders", id, { ...order, status: "paid" }));
  return { id, status: "paid" };
}
