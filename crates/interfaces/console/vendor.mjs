// Bundles the modules listed in `imports/vendor/` into `vendor/`, with their licences. The output
// is committed, so `cargo build` does not need npm. `--check` only verifies the output.

import { mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import { fileURLToPath } from "node:url";
import { build } from "esbuild";

process.chdir(fileURLToPath(new URL(".", import.meta.url)));

/** Lezer does not declare that it has no side effects, so the diff would carry 24 kB of it. */
const onlyWhatIsUsed = {
  name: "only-what-is-used",
  setup(bundler) {
    bundler.onResolve({ filter: /^@lezer\// }, async ({ path, kind, resolveDir, pluginData }) => {
      if (pluginData) return undefined; // The call below arrives here, too.
      return { ...(await bundler.resolve(path, { kind, resolveDir, pluginData: true })), sideEffects: false };
    });
  },
};

const { outputFiles, metafile } = await build({
  absWorkingDir: process.cwd(),
  entryPoints: readdirSync("imports/vendor").map((name) => `imports/vendor/${name}`),
  outdir: "vendor",
  bundle: true,
  format: "esm",
  target: "es2022",
  minify: true,
  legalComments: "none",
  banner: { js: "// Made by vendor.mjs. Copyright and licences: LICENSES.txt" },
  plugins: [onlyWhatIsUsed],
  metafile: true,
  write: false,
});

const inputs = Object.keys(metafile.inputs);
const packages = new Set(
  inputs.flatMap((path) => path.match(/^.*node_modules\/(@[^/]+\/)?[^/]+/)?.[0] ?? []),
);
/** Packages and their copyright notices, grouped by licence text. */
const licences = new Map();
for (const folder of [...packages].sort()) {
  const { name, version, license } = JSON.parse(readFileSync(`${folder}/package.json`, "utf8"));
  const file = readdirSync(folder).find((it) => /^licen[cs]e/i.test(it));
  if (!file || !["MIT", "BSD-3-Clause"].includes(license)) {
    throw new Error(`${name} has no licence file, or a licence that is not allowed: ${license}`);
  }
  const text = readFileSync(`${folder}/${file}`, "utf8").replaceAll("\r", "").trim();
  const start = Math.max(0, text.indexOf("Permission is hereby granted"));
  const [notice, terms] = [text.slice(0, start), text.slice(start)];
  licences.set(terms, `${licences.get(terms) ?? ""}== ${name} ${version} (${license}) ==\n${notice}`);
}

const wanted = new Map(outputFiles.map((file) => [basename(file.path), file.text]));
wanted.set("LICENSES.txt", [...licences].map(([text, names]) => `${names}\n${text}\n`).join("\n"));

if (process.argv.includes("--check")) {
  const found = new Map(readdirSync("vendor").map((name) => [name, readFileSync(`vendor/${name}`, "utf8")]));
  const wrong = [...new Set([...wanted.keys(), ...found.keys()])].filter(
    (it) => wanted.get(it) !== found.get(it),
  );
  if (wrong.length) {
    console.error(`vendor/ differs from its sources in ${wrong.join(", ")}. Run: node vendor.mjs`);
    process.exit(1);
  }
} else {
  rmSync("vendor", { recursive: true, force: true });
  mkdirSync("vendor");
  for (const [name, text] of wanted) writeFileSync(`vendor/${name}`, text);
}
