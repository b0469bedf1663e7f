"""The rules of the client, without IO. This package is private.

An operation is a generator that yields the effects of `effects.py`. The shells `skeindb.sync` and
`skeindb.aio` perform them. The rules are those of the Rust client in `crates/interfaces/client`.
"""
