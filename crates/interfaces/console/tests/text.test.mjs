// The modules that need no browser.

import assert from "node:assert/strict";
import { test } from "node:test";
import { compile } from "../page/filter.js";
import { ids, iso, keyText, quoted } from "../page/format.js";
import { compact, members, merge, pretty } from "../page/json.js";

test("laying out JSON changes nothing but whitespace", () => {
  const text = String.raw`{"a":[],"b":{"c":[1.10,12345678901234567890,{}]},"d \" ,:{":"\\","a":-1e+9}`;
  assert.equal(compact(pretty(text)), text);
  assert.deepEqual([...members(text).keys()], ["a", "b", 'd " ,:{']);
  assert.equal(members(text).get("b"), '{"c":[1.10,12345678901234567890,{}]}');
  const plain = { a: [], b: { c: [1, [2], {}] }, d: null };
  assert.equal(pretty(JSON.stringify(plain)), JSON.stringify(plain, null, 2));
});

test("times, IDs and keys are shown exactly", () => {
  assert.equal(iso(1403130358674001), "2014-06-18T22:25:58.674001Z");
  assert.equal(ids("0x000000000000000A and 0x0000000000000000, 0x0100"), "0xA and 0x0, 0x100");
  assert.equal(keyText("a\n\u202e"), "a\\x0a\\u{202e}");
  assert.equal(keyText(Uint8Array.of(255, 65)), "\\xffA");
  assert.equal(quoted("it's $HOME"), "'it'\\''s $HOME'");
});

test("a filter compares exactly, and rejects what it cannot parse", () => {
  const row =
    '{"id":12345678901234567891,"p":1.10,"t":-0.05,"z":-0,"zip":"7","a.b":{"c":"Bed and Board"},"n":null}';
  const matching = [
    "id > 12345678901234567890",
    "p=11e-1 AND p<2 and p>=0.9",
    "t < -0.049 and t > -1 and z = 0",
    'zip = "7" and zip != 7',
    'zip < "70"',
    '"a.b".c ~ "bed and"',
    ". ~ board",
    "n = null",
  ];
  const others = [
    "id = 12345678901234567890",
    "zip = 7",
    "zip <= 8",
    "absent != 1",
    "p.x = 1",
    "p > 1 and p > 10",
  ];
  assert.deepEqual(
    [...matching, ...others].filter((it) => compile(it)(row)),
    matching,
  );
  for (const filter of [
    "p",
    "p =",
    "p == 1",
    "p <> 1",
    "p = 1 or p = 2",
    "p = 1 and",
    "p = 'a'",
    'p = "\\x"',
    "p = [1]",
  ]) {
    assert.throws(() => compile(filter), /Cannot parse/, filter);
  }
});

test("a filter finds text in arrays and objects regardless of JSON escapes", () => {
  const row = String.raw`{"tags":["Troms\u00f8","a\/b","C:\\new"]}`;
  for (const filter of ["tags ~ tromsø", ". ~ a/b", String.raw`. ~ "C:\\new"`])
    assert.ok(compile(filter)(row), filter);
  assert.ok(!compile(". ~ 00f8")(row));
});

test("a filter addresses the elements of arrays by position", () => {
  const filters = ["tags.0 = a", "tags.1.n = 2", "tags.2.0 = 3", "tags.0 = b", "tags.3 != 0", "none.0 != 0"];
  const row = '{"tags": ["a", {"n": 2}, [3]], "none": []}';
  assert.deepEqual(
    filters.filter((it) => compile(it)(row)),
    filters.slice(0, 3),
  );
});

test("a filter does not mistake a malformed number or conjunction for a string", () => {
  const operands = ["n > .5", "n != 5.", "n < 1,000", "n > +5", "a != 1;", "a=1&&b=2", "a=1||a=2", "a=1,b=2"];
  for (const filter of [...operands, "/a/b = 1", "a[0] = 1", "$.a = 1", "(a = 1 and b = 2)"])
    assert.throws(() => compile(filter), /Cannot parse/, filter);
  for (const text of ["0150", "2026-01-31", "10.0.0.1"]) assert.ok(compile(`. = ${text}`)(`"${text}"`), text);
  assert.ok(compile('. = "a&&b"')('"a&&b"'));
});

test("a merge keeps the changes of both sides, unless they are to the same field", () => {
  assert.equal(merge('{"a":1,"b":1,"c":1}', '{"a":1.10,"b":1}', '{"a":1,"c":1,"d":2}'), '{"a":1.10,"d":2}');
  for (const mine of ['{"a":3}', "{}", "[]", '{"a":1'])
    assert.equal(merge('{"a":1}', '{"a":2}', mine), undefined);
});
