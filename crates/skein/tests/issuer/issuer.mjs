// An OpenID Connect server. Its clients log in for themselves, so a test needs no browser. A
// token's resource is `urn:skein:ALG`, which chooses the signature; the audience is always `skein`.
// Prints its URL, and serves until its standard input ends.
import { createServer } from "node:http";
import { generateKeyPair } from "node:crypto";
import { promisify } from "node:util";
import Provider from "oidc-provider";

const groups = { ann: ["clerk"], bob: [], jose: ["clerk"] };
const subjects = { jose: "josé 100%" };
const kinds = [
  ["RS256", "rsa", { modulusLength: 2048 }],
  ["ES256", "ec", { namedCurve: "P-256" }],
  ["Ed25519", "ed25519", {}],
];
const keys = await Promise.all(
  kinds.map(async ([kid, type, options]) => {
    const { privateKey } = await promisify(generateKeyPair)(type, options);
    return { ...privateKey.export({ format: "jwk" }), kid, use: "sig" };
  }),
);

const server = createServer();
await new Promise((listening) => server.listen(0, "127.0.0.1", listening));
const url = `http://127.0.0.1:${server.address().port}`;
const provider = new Provider(url, {
  jwks: { keys },
  clients: Object.keys(groups).map((client_id) => ({
    client_id,
    client_secret: "secret",
    grant_types: ["client_credentials"],
    redirect_uris: [],
    response_types: [],
  })),
  features: {
    clientCredentials: { enabled: true },
    resourceIndicators: {
      enabled: true,
      getResourceServerInfo: (_, resource) => ({
        scope: "",
        audience: "skein",
        accessTokenFormat: "jwt",
        accessTokenTTL: 600,
        jwt: { sign: { alg: resource.split(":").at(-1) } },
      }),
    },
  },
  formats: {
    customizers: {
      jwt(_, token, { payload }) {
        payload.sub = subjects[token.clientId] ?? payload.sub;
      },
    },
  },
  extraTokenClaims: (_, token) => ({ groups: groups[token.clientId] }),
});
server.on("request", provider.callback());
console.log(url);
process.stdin.resume().on("end", () => process.exit());
