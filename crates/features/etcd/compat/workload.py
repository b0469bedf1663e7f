"""Generates random etcd requests, valid and invalid, as dictionaries of protobuf fields.

Three kinds of request crash etcd 3.5, and are avoided:

- A Range with an unknown sort target.
- A Txn that deletes a key and then puts it with `ignore_value` or `ignore_lease`. A delete whose
  `range_end` is 00 escapes the check for duplicate keys.
- A Compact at the revision of a Txn that deleted a key and then put it. Compaction drops the new
  value, and the next read of the key is fatal.
"""

import random

INT64_MAX = 2**63 - 1
TTL_MAX = 9_000_000_000
PREFIXES = [b"\0", b"a", b"a/", b"b", b"\xff"]
SUFFIXES = [b"", b"\0", b"\0\0", b"\0\xff", b"\1", b"\xff"]
KEYS = sorted(prefix + suffix for prefix in PREFIXES for suffix in SUFFIXES)
VALUES = [b"", b"\0", b"x", b"xy", b"\xff\xfe"]
LEASES = [1, 2, 256, 2**53 + 1, INT64_MAX, -7]


class Workload(random.Random):
    def __init__(self, seed):
        super().__init__(seed)
        self.revision, self.compacted = 1, 0
        self._txn_revisions = set()
        self._has_open_delete = False

    def observe(self, method, fields, revision):
        """Records a successful request, and the revision in its response."""
        if method == "Compact":
            self.compacted = fields["revision"]
        if method == "Txn" and revision > self.revision:
            self._txn_revisions.add(revision)
        self.revision = revision

    def request(self):
        """Returns the method and the fields of a request that is safe while watches lag."""
        self._has_open_delete = False
        weights, methods, generators = zip(
            (28, "Range", self.range),
            (26, "Put", self.put),
            (4, "DeleteRange", self.delete),
            (30, "Txn", self.txn),
            (1, "Txn", self.long_txn),
            (4, "LeaseGrant", self.grant),
            (1, "LeaseRevoke", self.lease),
            (3, "LeaseTimeToLive", lambda: self.lease() | self.flags(keys=0.7)),
            (1, "LeaseLeases", dict),
            (1, "LeaseKeepAlive", self.lease),
            (1, "Watch", self.watch),
            strict=True,
        )
        [index] = self.choices(range(len(weights)), weights)
        return methods[index], generators[index]()

    def chance(self, probability):
        return self.random() < probability

    def flags(self, **probabilities):
        return {name: True for name, it in probabilities.items() if self.chance(it)}

    def key(self):
        return b"" if self.chance(0.01) else self.choice(KEYS)

    def value(self):
        return self.choice(VALUES) if self.chance(0.6) else self.randbytes(self.randrange(40))

    def span(self, range_probability):
        key = self.key()
        if not self.chance(range_probability):
            return {"key": key}
        low, high = sorted([key, self.key()])
        if self.chance(0.1):
            return {"key": high, "range_end": low}
        return {"key": low, "range_end": self.choice([high, high, b"\0", low + b"\xff"])}

    def recent_revision(self):
        return max(0, self.revision - int(self.expovariate(0.1)))

    def any_revision(self):
        if self.chance(0.7):
            return self.choice(
                [self.recent_revision(), self.randint(self.compacted, self.revision)]
            )
        if self.chance(0.7):
            return self.choice([self.compacted, self.revision]) + self.randint(-1, 1)
        return self.choice([1, -1, -2, -INT64_MAX - 1, INT64_MAX])

    def range(self):
        fields = self.span(0.75) | self.flags(serializable=0.2, keys_only=0.15, count_only=0.1)
        if self.chance(0.35):
            fields["revision"] = self.any_revision()
        if self.chance(0.4):
            fields["limit"] = self.choice([1, 1, 2, 3, 5, 10, -1, INT64_MAX])
        if self.chance(0.4):
            fields |= {"sort_order": self.enum(3), "sort_target": self.randrange(5)}
        for bound in ["min_mod", "max_mod", "min_create", "max_create"]:
            if self.chance(0.07):
                fields[f"{bound}_revision"] = self.any_revision()
        return fields

    def enum(self, count):
        """Returns a value of an enumeration, or rarely an unknown one."""
        return count if self.chance(0.01) else self.randrange(count)

    def put(self):
        fields = {"key": self.key()} | self.flags(prev_kv=0.4)
        if not self._has_open_delete:
            fields |= self.flags(ignore_value=0.08, ignore_lease=0.08)
        if "ignore_value" not in fields or self.chance(0.15):
            fields["value"] = self.value()
        if self.chance(0.25):
            fields["lease"] = self.choice(LEASES)
        return fields

    def delete(self):
        fields = self.span(0.3) | self.flags(prev_kv=0.5)
        self._has_open_delete |= fields.get("range_end") == b"\0"
        return fields

    def compare(self):
        # In the order of the enumeration of targets.
        operands = [
            {"version": self.randint(-1, 3)},
            {"create_revision": self.choice([0, self.recent_revision()])},
            {"mod_revision": self.choice([0, self.recent_revision()])},
            {"value": self.value()},
            {"lease": self.choice([0, self.choice(LEASES)])},
            {},
        ]
        target = self.enum(5)
        operand = self.choice(operands) if self.chance(0.05) else operands[target]
        return self.span(0.25) | {"target": target, "result": self.enum(4)} | operand

    def operation(self, depth):
        if self.chance(0.003):
            return {}
        if depth < 3 and self.chance(0.12):
            return {"request_txn": self.txn(depth + 1)}
        if self.chance(0.2):
            return {"request_delete_range": self.delete()}
        return {"request_put": self.put()} if self.chance(0.55) else {"request_range": self.range()}

    def txn(self, depth=0):
        return {
            "compare": [self.compare() for _ in range(self.choice([0, 1, 1, 2]))],
            "success": [self.operation(depth) for _ in range(self.randrange(5))],
            "failure": [self.operation(depth) for _ in range(self.randrange(3))],
        }

    def long_txn(self):
        """Returns a Txn near the limit of 128 operations, which nesting reduces."""
        part = self.choice(["compare", "success", "failure"])
        item = self.compare() if part == "compare" else {"request_range": self.span(0)}
        txn = {part: [item] * self.randint(127, 129)}
        return txn if self.chance(0.5) else {"success": [{"request_txn": txn}]}

    def lease(self):
        return {"ID": self.choice([0, *LEASES])}

    def grant(self):
        ttl = self.choice([86_400, 1_000_000, TTL_MAX, TTL_MAX + 1])
        return {"ID": self.choice(LEASES), "TTL": ttl}

    def compactions(self):
        """Yields requests for an old and for a future revision, and sometimes for a valid one."""
        revisions = [self.compacted - self.randrange(2), self.revision + 1]
        if self.chance(0.5):
            revisions.append(self.any_revision())
        for revision in revisions:
            if revision not in self._txn_revisions:
                yield {"revision": revision} | self.flags(physical=0.2)

    def watch(self):
        fields = self.span(0.7) | self.flags(prev_kv=0.5, fragment=0.1)
        if self.chance(0.8):
            edges = [self.compacted - 1, self.compacted, self.revision + 5, -1]
            revision = self.choice(edges) if self.chance(0.4) else self.any_revision()
            fields["start_revision"] = min(revision, self.revision + 5)
        if self.chance(0.3):
            fields["filters"] = [self.enum(2) for _ in range(self.randint(1, 2))]
        if self.chance(0.4):
            fields["watch_id"] = self.choice([1, 3, INT64_MAX])
        return fields
