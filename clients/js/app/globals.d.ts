// The web APIs that an app has, for projects that load the types of neither Node nor the DOM.

/// <reference path="./built-ins.d.ts" />

import type { Hash } from "skein:crypto";

type Binary = ArrayBuffer | ArrayBufferView;
type Named<Name> = Name | { name: Name };
type KeyUsage = "sign" | "verify" | "deriveBits";

declare global {
  var console: Record<"log" | "debug" | "info" | "warn" | "error", (...values: unknown[]) => void>;

  function structuredClone<T>(value: T): T;

  interface CryptoKey {
    readonly type: "secret";
  }

  var crypto: {
    getRandomValues<T extends ArrayBufferView>(array: T): T;
    randomUUID(): string;
    subtle: {
      digest(hash: Named<Hash>, data: Binary): Promise<ArrayBuffer>;
      importKey(
        format: "raw",
        key: Binary,
        algorithm: Named<"PBKDF2"> | { name: "HMAC"; hash: Named<Hash> },
        extractable: boolean,
        usages: readonly KeyUsage[],
      ): Promise<CryptoKey>;
      sign(algorithm: Named<"HMAC">, key: CryptoKey, data: Binary): Promise<ArrayBuffer>;
      verify(algorithm: Named<"HMAC">, key: CryptoKey, mac: Binary, data: Binary): Promise<boolean>;
      deriveBits(
        algorithm: { name: "PBKDF2"; hash: Named<Hash>; salt: Binary; iterations: number },
        key: CryptoKey,
        bits: number,
      ): Promise<ArrayBuffer>;
    };
  };

  class TextEncoder {
    encode(text?: string): Uint8Array<ArrayBuffer>;
  }

  class TextDecoder {
    constructor(encoding?: "utf-8", options?: { fatal?: boolean; ignoreBOM?: boolean });
    decode(bytes?: Binary): string;
  }

  class URL {
    constructor(url: string | URL, base?: string | URL);
    static canParse(url: string | URL, base?: string | URL): boolean;
    href: string;
    protocol: string;
    username: string;
    password: string;
    host: string;
    hostname: string;
    port: string;
    pathname: string;
    search: string;
    hash: string;
    readonly origin: string;
    readonly searchParams: URLSearchParams;
    toJSON(): string;
  }

  class URLSearchParams {
    constructor(query?: string | Record<string, string> | Iterable<readonly [string, string]>);
    readonly size: number;
    get(name: string): string | null;
    getAll(name: string): string[];
    has(name: string, value?: string): boolean;
    set(name: string, value: string): void;
    append(name: string, value: string): void;
    delete(name: string, value?: string): void;
    sort(): void;
    forEach(f: (value: string, name: string) => void): void;
    keys(): IterableIterator<string>;
    values(): IterableIterator<string>;
    entries(): IterableIterator<[string, string]>;
    [Symbol.iterator](): IterableIterator<[string, string]>;
  }
}
