import { serve } from "@hono/node-server";
import { connect } from "skeindb";
import { createShop } from "./shop.ts";

const { fetch } = await createShop(await connect(process.env.SKEIN_URL ?? "localhost:7070"));
serve({ fetch, hostname: "127.0.0.1", port: Number(process.env.PORT ?? 3000) }, ({ port }) => {
  console.log(`Listening on http://127.0.0.1:${port}`);
});
