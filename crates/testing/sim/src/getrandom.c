/* A deterministic getrandom(), only for skein-sim.
 *
 * Two things below the code under test call it and accept no seed: the hash tables of Rust's standard library, and
 * tokio, whose `watch` wakes its waiters in random order. Here every thread of every process gets the same numbers,
 * from Marsaglia's xorshift (2003). */

#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>

static __thread uint64_t state = 88172645463325252ULL;

ssize_t getrandom(void *buffer, size_t length, unsigned int flags) {
    unsigned char *bytes = buffer;
    (void)flags;
    for (size_t n = 0; n < length; n++) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes[n] = (unsigned char)state;
    }
    return (ssize_t)length;
}
