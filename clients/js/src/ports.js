// Admin port discovery through the `Skein-Ports` header.
//
// Only the port number changes, never the scheme or the host. Behind a port mapping, that number
// may belong to an unrelated server, so a request without the token first verifies that both ports
// lead to the same process.

import { Unavailable } from "./errors.js";
import { Fault } from "./response.js";

/** @import { Pool } from "./pool.js" */

/**
 * Returns the admin address of the peer at `address`, or throws a `Fault`.
 * @param {Pool} pool @param {string} address @param {() => number} millisLeft
 * @param {AbortSignal} [signal]
 */
export async function findAdminPort(pool, address, millisLeft, signal) {
  /** @param {string} target @returns {Promise<Record<string, string | undefined> | Fault>} */
  const probe = async (target) => {
    try {
      const call = { method: "OPTIONS", path: "/health/live", anonymous: true };
      const response = await pool.fetch(target, call, millisLeft(), signal);
      const fields = response.header("skein-ports")?.split(",") ?? [];
      return Object.fromEntries(fields.map((field) => field.trim().split("=")));
    } catch (fault) {
      if (fault instanceof Fault) return new Fault(fault.message, false);
      throw fault;
    }
  };
  const ports = await probe(address);
  if (ports instanceof Fault) throw ports;
  // Without the header, this is a proxy, which may forward admin requests too.
  if (ports.role !== "data") return address;
  const failures = [];
  let mayRecover = false;
  for (const port of new Set([ports.advertised, ports.other])) {
    const { origin } = Object.assign(new URL(address), { port });
    const found = await probe(origin);
    if (found instanceof Fault) mayRecover = true;
    else if (found.role === "admin" && found.instance === ports.instance) return origin;
    failures.push(found instanceof Fault ? found.message : `${origin} is a different server`);
  }
  const why = `cannot reach the admin port of ${address} (${failures.join("; ")}); set adminUrl`;
  throw new Fault(why, false, mayRecover ? undefined : new Unavailable(why));
}
