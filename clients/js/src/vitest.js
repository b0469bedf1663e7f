// Vitest fixtures that give each test a throw-away server. Node only; `index.js` must not import
// this module.

import { test as base } from "vitest";
import { connect } from "./client.js";
import { startServer } from "./test-server.js";

/** @import { Client } from "./client.js" */
/** @import { TestServer } from "./test-server.js" */

/**
 * @template T, Context
 * @typedef {(context: Context, use: (value: T) => Promise<void>) => Promise<void>} Fixture
 */

/** @type {{skein: Fixture<TestServer, {}>, db: Fixture<Client, {skein: TestServer}>}} */
const fixtures = {
  // Vitest requires a destructuring pattern, from which it reads the fixture's dependencies.
  skein: async ({}, use) => {
    const server = await startServer();
    await use(server);
    await server.stop();
  },
  db: async ({ skein }, use) => {
    // The empty token overrides SKEIN_TOKEN.
    const db = await connect(skein.url, { token: "" });
    await use(db);
    db.close();
  },
};

/**
 * Vitest's `test` with two fixtures: `skein`, an empty server, and `db`, a client connected to it.
 * @type {import("vitest").TestAPI<{skein: TestServer, db: Client}>}
 */
export const test = base.extend(fixtures);
