// Generates equivalent code for a list of edits.

/** @import { Content, Edit, Key } from "./types.js" */
import { base, session } from "./api.js";
import { quoted, toBase64 } from "./format.js";
import { compact } from "./json.js";

const text = JSON.stringify;
const url = base.href.replace(/\/$/, "");

/** @param {Edit[]} edits */
function curl(edits) {
  const operations = edits.map(({ table, key, base, after, expires }) => {
    const operation = text({
      table,
      ...(typeof key === "string" ? { key } : { keyBase64: toBase64(key) }),
      op: after ? "update" : "delete",
      conditionTxClock: base,
      expiresIn: expires,
      ...(after && "bytes" in after ? { base64: toBase64(after.bytes), contentType: after.type } : {}),
    });
    return after && "json" in after ? `${operation.slice(0, -1)},"value":${compact(after.json)}}` : operation;
  });
  const token = session.token ? ' -H "Authorization: Bearer $SKEIN_TOKEN"' : "";
  return `curl ${url}/batch-write${token} -d ${quoted(`[\n  ${operations.join(",\n  ")}\n]`)}`;
}

/** @param {Edit[]} edits */
function javascript(edits) {
  /** @param {Key} key */
  const literal = (key) =>
    typeof key === "string" ? text(key) : `Buffer.from("${toBase64(key)}", "base64")`;
  /** @param {Content} it */
  const value = (it) =>
    "json" in it
      ? `new RawJson(${text(compact(it.json))})`
      : `new Binary(${literal(it.bytes)}, ${text(it.type)})`;
  const steps = edits.map(({ table, key, base, after, expires }) => {
    const row = `db.table(${text(table)}), ${literal(key)}`;
    const write = after
      ? `put(${row}, ${value(after)}${expires ? `, { expires: ${text(expires)} }` : ""})`
      : `delete(${row})`;
    return `  if ((await tx.get(${row})).time > ${base}) throw new Error("a row has changed");\n  tx.${write};\n`;
  });
  return `import { Binary, RawJson, connect } from "skeindb";\n\nconst db = await connect(${text(url)});\nawait db.transact(async (tx) => {\n${steps.join("")}});`;
}

/** @param {Edit[]} edits */
function python(edits) {
  /** @param {Key} key */
  const literal = (key) => (typeof key === "string" ? text(key) : `base64.b64decode("${toBase64(key)}")`);
  /** @param {Content} it */
  const value = (it) =>
    "json" in it
      ? `skeindb.Blob(${text(compact(it.json))}.encode(), "application/json")`
      : `skeindb.Blob(${literal(it.bytes)}, ${text(it.type)})`;
  const steps = edits.map(({ table, key, base, after, expires }) => {
    const row = `db.table(${text(table)}), ${literal(key)}`;
    const write = after
      ? `put(${row}, ${value(after)}${expires ? `, expires=${text(expires)}` : ""})`
      : `delete(${row})`;
    return `    if tx.get(${row}).time > ${base}:\n        raise RuntimeError("a row has changed")\n    tx.${write}\n`;
  });
  return `import base64, skeindb\n\ndef change(tx):\n${steps.join("")}\ndb = skeindb.connect(${text(url)})\ndb.transact(change)`;
}

/** @type {Record<string, (edits: Edit[]) => string>} */
export const SNIPPETS = { curl, Python: python, JavaScript: javascript };
