// The built-ins of an app that do not conflict with the types of Node or the DOM.

/** Rejects the call with a status from 400 to 499. The current transaction writes nothing. */
declare function refuse(status: number, detail?: string): never;

/** A JSON number that a double cannot hold. Arithmetic rounds it; writing it back does not. */
declare class ExactNumber extends Number {
  constructor(text: string);
  readonly text: string;
}

interface Uint8Array {
  toHex(): string;
  toBase64(options?: { alphabet?: "base64" | "base64url"; omitPadding?: boolean }): string;
}

interface Uint8ArrayConstructor {
  fromHex(text: string): Uint8Array<ArrayBuffer>;
  fromBase64(
    text: string,
    options?: { alphabet?: "base64" | "base64url" },
  ): Uint8Array<ArrayBuffer>;
}

/** Synchronous cryptography, which transactions can use. Strings are encoded as UTF-8. */
declare module "skein:crypto" {
  export type Hash = "SHA-1" | "SHA-256" | "SHA-384" | "SHA-512";
  export type Data = string | Uint8Array;
  export function digest(hash: Hash, data: Data): Uint8Array<ArrayBuffer>;
  export function hmac(hash: Hash, key: Data, data: Data): Uint8Array<ArrayBuffer>;
  export function pbkdf2(
    hash: Hash,
    password: Data,
    salt: Data,
    iterations: number,
    bytes: number,
  ): Uint8Array<ArrayBuffer>;
  export function timingSafeEqual(a: Data, b: Data): boolean;
}
