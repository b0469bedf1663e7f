"""The client's protocol logic, without I/O (sans-I/O). This package is private.

An operation is a generator that yields the effects of `effects.py`. The I/O drivers (shells)
`skeindb.sync` and `skeindb.aio` perform them. The logic mirrors the Rust client in
`crates/interfaces/client`.
"""
