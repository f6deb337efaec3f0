/* C versions of the hottest functions, for records with one version and contexts without single dots.

   The Python implementations are in kvnode.core.replica.fast_path.encoded, kvnode.core.versions.record,
   kvnode.core.versions.context and kvnode.core.scan.slices. Each function here returns exactly the same
   result, or None (False for is_sound) to leave the case to Python.

   Only little-endian machines are supported. kvnode.core.versions.layout defines the layout. */
#define Py_LIMITED_API 0x030B0000
#include <Python.h>
#include <stdint.h>
#include <string.h>

/* A module built with the headers of any Python from 3.11 on must run on all of them.
   Py_LIMITED_API alone does not ensure that, so this file follows two more rules:

   - Reference counts change only through the functions Py_IncRef and Py_DecRef. The macros are
     compiled in, and from 3.12 on they assume that None is immortal, which it is not in 3.11.
   - No format string contains '#'. From 3.13 on the headers select a variant of Py_BuildValue that
     refuses such a format in earlier versions.

   tests/unit/test_extension.py checks both. */
static PyObject *none(void) { Py_IncRef(Py_None); return Py_None; }

enum { HEAD = 6, META = 64, SEALED = 56, VOTE_HEAD = 10, VOTE = 5, ENTRIES = 512, VOTES = 1024 };
static const uint32_t SEED = 0x6B766E6F, TREE_SEED = 0x74726565, DIGEST_SEED = 0x64696765;

/* ---- MurmurHash3_x64_128 (incremental), truncated to its first 64 bits ---- */

typedef struct { uint64_t h1, h2, size; uint8_t rest[16]; unsigned held; } Hash;

static uint64_t rotated(uint64_t x, int by) { return x << by | x >> (64 - by); }
static uint64_t mixed(uint64_t k) {
    k ^= k >> 33; k *= 0xff51afd7ed558ccdULL; k ^= k >> 33; k *= 0xc4ceb9fe1a85ec53ULL;
    return k ^ k >> 33;
}
static uint64_t word(const uint8_t *at) { uint64_t found; memcpy(&found, at, 8); return found; }

static const uint64_t C1 = 0x87c37b91114253d5ULL, C2 = 0x4cf5ad432745937fULL;

static void block(Hash *hash, const uint8_t *at) {
    uint64_t k1 = word(at), k2 = word(at + 8);
    hash->h1 ^= rotated(k1 * C1, 31) * C2;
    hash->h1 = (rotated(hash->h1, 27) + hash->h2) * 5 + 0x52dce729;
    hash->h2 ^= rotated(k2 * C2, 33) * C1;
    hash->h2 = (rotated(hash->h2, 31) + hash->h1) * 5 + 0x38495ab5;
}

static Hash begun(uint32_t seed) { Hash hash = {seed, seed, 0, {0}, 0}; return hash; }

static void add(Hash *hash, const uint8_t *data, size_t size) {
    hash->size += size;
    if (hash->held) {
        size_t more = 16 - hash->held < size ? 16 - hash->held : size;
        memcpy(hash->rest + hash->held, data, more);
        hash->held += more; data += more; size -= more;
        if (hash->held < 16) return;
        block(hash, hash->rest);
        hash->held = 0;
    }
    for (; size >= 16; data += 16, size -= 16) block(hash, data);
    memcpy(hash->rest, data, size);
    hash->held = (unsigned)size;
}

static uint64_t ended(Hash *hash) {
    if (hash->held) {
        memset(hash->rest + hash->held, 0, 16 - hash->held);
        uint64_t k1 = word(hash->rest), k2 = word(hash->rest + 8);
        if (hash->held > 8) hash->h2 ^= rotated(k2 * C2, 33) * C1;
        hash->h1 ^= rotated(k1 * C1, 31) * C2;
    }
    hash->h1 ^= hash->size; hash->h2 ^= hash->size;
    hash->h1 += hash->h2; hash->h2 += hash->h1;
    uint64_t h1 = mixed(hash->h1), h2 = mixed(hash->h2);
    return h1 + h2;
}

/* ---- records ---- */

typedef struct { const uint8_t *at; size_t size; } Bytes;
typedef struct {
    Bytes all;
    size_t entries, end, payload, votes, extra;
    uint64_t actor, counter, timestamp, expires;
    uint8_t flags;
} Lone;

static uint64_t sum_of(uint32_t seed, const Bytes *parts, int count) {
    Hash hash = begun(seed);
    for (int each = 0; each < count; each++) add(&hash, parts[each].at, parts[each].size);
    return ended(&hash);
}

/* Release the GIL to hash or copy a value of this size. That is safe because bytes are immutable. */
enum { LARGE = 1 << 16 };
static PyThreadState *let_run(size_t size) { return size < LARGE ? NULL : PyEval_SaveThread(); }
static void run_on(PyThreadState *own) { if (own) PyEval_RestoreThread(own); }

static PyObject *copied(const uint8_t *at, size_t size) {
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (!made) return NULL;
    char *to = PyBytes_AsString(made);
    PyThreadState *own = let_run(size);
    memcpy(to, at, size);
    run_on(own);
    return made;
}

static int bytes_of(PyObject *object, Bytes *found) {
    char *at; Py_ssize_t size;
    if (PyBytes_AsStringAndSize(object, &at, &size) < 0) return 0;
    found->at = (const uint8_t *)at; found->size = (size_t)size;
    return 1;
}

/* Parse and verify a record with one ordinary version and no single dots. Return 0 for any other. */
static int read_lone(Bytes key, Bytes all, size_t most, Lone *lone) {
    const uint8_t *data = all.at;
    if (all.size < HEAD || data[0] != 1 || data[1] != 1 || data[4] || data[5]) return 0;
    size_t entries = data[2] | (size_t)data[3] << 8, at = HEAD + 16 * entries, end = at + META;
    if (entries > most || all.size < end + VOTE_HEAD) return 0;
    uint32_t length; uint16_t extra, votes;
    memcpy(&length, data + at + 48, 4); memcpy(&extra, data + at + 54, 2);
    memcpy(&votes, data + end + 8, 2);
    size_t payload = end + VOTE_HEAD + (size_t)VOTE * votes;
    if (data[at + 53] || votes > VOTES || all.size != payload + extra + length) return 0;
    Bytes head[] = {key, {data, end}, {data + end + VOTE_HEAD, payload - end - VOTE_HEAD}};
    Bytes version[] = {key, {data + at, SEALED}, {data + payload, all.size - payload}};
    if (sum_of(SEED, head, 3) != word(data + end)) return 0;
    PyThreadState *own = let_run(all.size);
    uint64_t sealed = sum_of(SEED, version, 3);
    run_on(own);
    if (sealed != word(data + at + SEALED)) return 0;
    *lone = (Lone){all, entries, end, payload, votes, extra, word(data + at), word(data + at + 8),
                   word(data + at + 16), word(data + at + 40), data[at + 52]};
    return 1;
}

static int is_lasting(const Lone *lone) { return !lone->expires && !(lone->flags & 1); }

/* Return a context's counter for an actor. `near` is the index at which the actor is expected. */
static uint64_t latest(const Lone *lone, uint64_t life, size_t near) {
    const uint8_t *pairs = lone->all.at + HEAD;
    if (near < lone->entries && word(pairs + 16 * near) == life) return word(pairs + 16 * near + 8);
    for (size_t each = 0; each < lone->entries; each++)
        if (word(pairs + 16 * each) == life) return word(pairs + 16 * each + 8);
    return 0;
}

/* Whether a context lists each actor once, in ascending order, as nodes write it. */
static int is_ordered(const Lone *lone) {
    const uint8_t *pairs = lone->all.at + HEAD;
    for (size_t each = 1; each < lone->entries; each++)
        if (word(pairs + 16 * (each - 1)) >= word(pairs + 16 * each)) return 0;
    return 1;
}

static int has_seen(const Lone *sent, const Lone *held) {
    const uint8_t *pairs = held->all.at + HEAD;
    if (!sent->counter || !is_ordered(sent) || !is_ordered(held)) return 0;
    for (size_t each = 0; each < held->entries; each++) {
        uint64_t life = word(pairs + 16 * each), counter = word(pairs + 16 * each + 8);
        if (life == sent->actor && counter >= sent->counter) return 0;
        if (latest(sent, life, each) < counter) return 0;
    }
    return 1;
}

static PyObject *taken(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes key, held_bytes, sent_bytes;
    Lone held, sent;
    (void)module;
    if (count != 5) { PyErr_SetString(PyExc_TypeError, "taken() takes 5 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[2], &sent_bytes)) return NULL;
    uint32_t owner = (uint32_t)PyLong_AsUnsignedLong(args[3]);
    size_t most = PyLong_AsSize_t(args[4]);
    if (PyErr_Occurred()) return NULL;
    if (!read_lone(key, sent_bytes, most, &sent)) return none();
    uint64_t before = 0;
    int lasts = is_lasting(&sent);
    if (args[1] != Py_None) {
        if (!bytes_of(args[1], &held_bytes)) return NULL;
        if (!read_lone(key, held_bytes, most, &held) || !has_seen(&sent, &held)) return none();
        Bytes parts[] = {{held.all.at, held.end}, key};
        before = sum_of(TREE_SEED, parts, 2);
        lasts = lasts && is_lasting(&held);
    }
    const uint8_t *votes = sent.all.at + sent.end + VOTE_HEAD;
    size_t place = 0;
    int is_insertable = sent.votes < VOTES;
    for (uint32_t at = 0, each, last = 0; is_insertable && at < sent.votes; at++, last = each) {
        memcpy(&each, votes + VOTE * at, 4);
        is_insertable = each != owner && each >= last;
        place += each < owner;
    }
    if (!is_insertable) return none();
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(sent.all.size + VOTE));
    if (!made) return NULL;
    uint8_t *to = (uint8_t *)PyBytes_AsString(made), *cast = to + sent.end + VOTE_HEAD;
    uint16_t many = (uint16_t)(sent.votes + 1);
    memcpy(to, sent.all.at, sent.end);
    memcpy(cast, votes, VOTE * place);
    memcpy(cast + VOTE * place, &owner, 4); cast[VOTE * place + 4] = 0;
    PyThreadState *own = let_run(sent.all.size);
    memcpy(cast + VOTE * (place + 1), votes + VOTE * place, sent.all.size - sent.end - VOTE_HEAD - VOTE * place);
    run_on(own);
    Bytes head[] = {key, {to, sent.end}, {cast, (size_t)VOTE * many}};
    uint64_t sum = sum_of(SEED, head, 3);
    memcpy(to + sent.end, &sum, 8); memcpy(to + sent.end + 8, &many, 2);
    Bytes core[] = {{to, sent.end}, key};
    return Py_BuildValue("(NKKKKKi)", made, sent.actor, sent.counter, sent.timestamp, before,
                         sum_of(TREE_SEED, core, 2), lasts);
}

/* ---- a client's write ---- */

enum { ID = 16, CLIENT = 8, CLIENTS_MAX = 4, TAG = 2, MEMORY_MAX = 2 + ID * CLIENTS_MAX };
typedef struct { uint64_t life, counter; } Entry;

/* Encode the list of plain puts that a plain put replaces (kvnode.core.versions.duplicates).
   Return its length, or -1 if the put is outdated or needs the general path. */
static int remembered(const uint8_t *id, const Lone *held, uint8_t *memory) {
    const uint8_t *old = held->all.at + held->end - META + 24;
    const uint8_t *extra = held->all.at + held->payload;
    size_t size = held->extra, count = 0;
    if (held->flags & 2 || (size && (extra[0] != TAG || size != 2 + (size_t)ID * extra[1])))
        return -1;
    int is_same = !memcmp(id, old, CLIENT);
    if (is_same && memcmp(id, old, ID) <= 0) return -1;
    if (!is_same) memcpy(memory + 2, old, ID), count = 1;
    for (size_t at = 2; at < size; at += ID) {
        if (!memcmp(extra + at, id, CLIENT)) {
            if (memcmp(id, extra + at, ID) <= 0) return -1;
        } else if (memcmp(extra + at, old, CLIENT) && count < CLIENTS_MAX) {
            memcpy(memory + 2 + ID * count++, extra + at, ID);
        }
    }
    if (!count) return 0;
    memory[0] = TAG; memory[1] = (uint8_t)count;
    return (int)(2 + ID * count);
}

/* Extend a context to cover an actor's counter, keeping it sorted. Return the number of entries. */
static size_t covered(Entry *entries, size_t count, uint64_t life, uint64_t counter) {
    size_t at = count;
    while (at && entries[at - 1].life > life) at--;
    if (at && entries[at - 1].life == life) {
        if (entries[at - 1].counter < counter) entries[at - 1].counter = counter;
        return count;
    }
    memmove(entries + at + 1, entries + at, (count - at) * sizeof(Entry));
    entries[at] = (Entry){life, counter};
    return count + 1;
}

static PyObject *renewed(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    /* key, held, seen, write id, timestamp, expiry, is a delete, value, actor, counter, owner, most */
    Bytes key, held_bytes, id, value;
    Lone held;
    (void)module;
    if (count != 12) { PyErr_SetString(PyExc_TypeError, "renewed() takes 12 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[3], &id) || !bytes_of(args[7], &value)) return NULL;
    uint64_t timestamp = PyLong_AsUnsignedLongLong(args[4]), expires = PyLong_AsUnsignedLongLong(args[5]);
    uint8_t flags = PyObject_IsTrue(args[6]) == 1;
    uint64_t actor = PyLong_AsUnsignedLongLong(args[8]), counter = PyLong_AsUnsignedLongLong(args[9]);
    uint32_t owner = (uint32_t)PyLong_AsUnsignedLong(args[10]);
    size_t most = PyLong_AsSize_t(args[11]), entries = 0;
    if (PyErr_Occurred()) return NULL;
    Entry vector[ENTRIES + 1];
    uint8_t memory[MEMORY_MAX];
    int extra = 0, lasts = !flags && !expires;
    uint64_t before = 0;
    if (most > ENTRIES || id.size != ID || !PyDict_Check(args[2])) return none();
    if ((size_t)PyDict_Size(args[2]) > most) return none();
    if (args[1] != Py_None) {
        if (!bytes_of(args[1], &held_bytes)) return NULL;
        if (!read_lone(key, held_bytes, most, &held) || held.timestamp >= timestamp) return none();
        if ((extra = remembered(id.at, &held, memory)) < 0) return none();
        entries = held.entries;
        memcpy(vector, held.all.at + HEAD, 16 * entries);
        if (!is_ordered(&held)) return none();
        Bytes parts[] = {{held.all.at, held.end}, key};
        before = sum_of(TREE_SEED, parts, 2);
        lasts = lasts && is_lasting(&held);
    }
    PyObject *life, *latest_of;
    for (Py_ssize_t place = 0; PyDict_Next(args[2], &place, &life, &latest_of);) {
        if (entries == most) return none();
        uint64_t seen = PyLong_AsUnsignedLongLong(latest_of);
        if (seen) entries = covered(vector, entries, PyLong_AsUnsignedLongLong(life), seen);
    }
    entries = covered(vector, entries, actor, counter);
    if (PyErr_Occurred()) return NULL;
    if (entries > most) return none();
    size_t at = HEAD + 16 * entries, end = at + META, payload = end + VOTE_HEAD + VOTE;
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(payload + extra + value.size));
    if (!made) return NULL;
    uint8_t *to = (uint8_t *)PyBytes_AsString(made);
    uint32_t length = (uint32_t)value.size; uint16_t more = (uint16_t)extra, one = 1;
    const uint8_t head[HEAD] = {1, 1, (uint8_t)entries, (uint8_t)(entries >> 8), 0, 0};
    memcpy(to, head, HEAD); memcpy(to + HEAD, vector, 16 * entries);
    memcpy(to + at, &actor, 8); memcpy(to + at + 8, &counter, 8); memcpy(to + at + 16, &timestamp, 8);
    memcpy(to + at + 24, id.at, ID); memcpy(to + at + 40, &expires, 8); memcpy(to + at + 48, &length, 4);
    to[at + 52] = flags; to[at + 53] = 0; memcpy(to + at + 54, &more, 2);
    Bytes version[] = {key, {to + at, SEALED}, {to + payload, (size_t)extra + value.size}};
    PyThreadState *own = let_run(value.size);
    memcpy(to + payload, memory, (size_t)extra); memcpy(to + payload + extra, value.at, value.size);
    uint64_t sum = sum_of(SEED, version, 3);
    run_on(own);
    memcpy(to + at + SEALED, &sum, 8);
    memcpy(to + end + VOTE_HEAD, &owner, 4); to[end + VOTE_HEAD + 4] = 0;
    Bytes voted[] = {key, {to, end}, {to + end + VOTE_HEAD, VOTE}};
    sum = sum_of(SEED, voted, 3);
    memcpy(to + end, &sum, 8); memcpy(to + end + 8, &one, 2);
    Bytes core[] = {{to, end}, key};
    return Py_BuildValue("(NKKKKKi)", made, actor, counter, timestamp, before, sum_of(TREE_SEED, core, 2), lasts);
}

static PyObject *is_sound(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes key, data;
    Lone lone;
    (void)module;
    if (count != 3) { PyErr_SetString(PyExc_TypeError, "is_sound() takes 3 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[1], &data)) return NULL;
    size_t most = PyLong_AsSize_t(args[2]);
    if (PyErr_Occurred()) return NULL;
    return PyBool_FromLong(read_lone(key, data, most, &lone));
}

/* ---- reads ---- */

static PyObject *told(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes key, data;
    Lone lone;
    (void)module;
    if (count != 3) { PyErr_SetString(PyExc_TypeError, "told() takes 3 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[1], &data)) return NULL;
    size_t most = PyLong_AsSize_t(args[2]);
    if (PyErr_Occurred()) return NULL;
    if (!read_lone(key, data, most, &lone)) return none();
    size_t value = lone.payload + lone.extra;
    Bytes core[] = {{data.at, lone.end}};
    PyObject *found = copied(data.at + value, data.size - value);
    if (!found) return NULL;
    PyObject *vector = copied(data.at + HEAD, 16 * lone.entries);
    if (!vector) { Py_DecRef(found); return NULL; }
    return Py_BuildValue("(NKKNNK)", found, lone.timestamp, lone.expires,
                         PyBool_FromLong(lone.flags & 1), vector, sum_of(DIGEST_SEED, core, 1));
}

static PyObject *digest(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes key, data;
    Lone lone;
    (void)module;
    if (count != 3) { PyErr_SetString(PyExc_TypeError, "digest() takes 3 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[1], &data)) return NULL;
    size_t most = PyLong_AsSize_t(args[2]);
    if (PyErr_Occurred()) return NULL;
    if (!read_lone(key, data, most, &lone)) return none();
    Bytes core[] = {{data.at, lone.end}};
    return PyLong_FromUnsignedLongLong(sum_of(DIGEST_SEED, core, 1));
}

/* ---- contexts, sealed by a keyed BLAKE2b (RFC 7693) of 16 bytes ---- */

enum { MAC = 16, CONTEXT_HEAD = 3, BLOCK = 128 };
typedef struct { uint64_t h[8], size; uint8_t rest[BLOCK]; size_t held; } Blake;

static const uint64_t IV[8] = {
    0x6a09e667f3bcc908ULL, 0xbb67ae8584caa73bULL, 0x3c6ef372fe94f82bULL, 0xa54ff53a5f1d36f1ULL,
    0x510e527fade682d1ULL, 0x9b05688c2b3e6c1fULL, 0x1f83d9abfb41bd6bULL, 0x5be0cd19137e2179ULL};
static const uint8_t SIGMA[10][16] = {
    {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}, {14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3},
    {11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4}, {7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8},
    {9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13}, {2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9},
    {12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11}, {13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10},
    {6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5}, {10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0}};

static void stirred(uint64_t *v, int a, int b, int c, int d, uint64_t x, uint64_t y) {
    v[a] += v[b] + x; v[d] = rotated(v[d] ^ v[a], 32); v[c] += v[d]; v[b] = rotated(v[b] ^ v[c], 40);
    v[a] += v[b] + y; v[d] = rotated(v[d] ^ v[a], 48); v[c] += v[d]; v[b] = rotated(v[b] ^ v[c], 1);
}

static void compress(Blake *blake, const uint8_t *at, int is_last) {
    uint64_t v[16], m[16];
    memcpy(v, blake->h, 64); memcpy(v + 8, IV, 64); memcpy(m, at, BLOCK);
    v[12] ^= blake->size;
    if (is_last) v[14] = ~v[14];
    for (int round = 0; round < 12; round++) {
        const uint8_t *s = SIGMA[round % 10];
        for (int each = 0; each < 4; each++)
            stirred(v, each, each + 4, each + 8, each + 12, m[s[2 * each]], m[s[2 * each + 1]]);
        for (int each = 0; each < 4; each++)
            stirred(v, each, (each + 1) % 4 + 4, (each + 2) % 4 + 8, (each + 3) % 4 + 12, m[s[2 * each + 8]],
                    m[s[2 * each + 9]]);
    }
    for (int each = 0; each < 8; each++) blake->h[each] ^= v[each] ^ v[each + 8];
}

static void take(Blake *blake, const uint8_t *data, size_t size) {
    while (size) {
        if (blake->held == BLOCK) {  /* wait for more input, because the last block is marked */
            blake->size += BLOCK;
            compress(blake, blake->rest, 0);
            blake->held = 0;
        }
        size_t more = BLOCK - blake->held < size ? BLOCK - blake->held : size;
        memcpy(blake->rest + blake->held, data, more);
        blake->held += more; data += more; size -= more;
    }
}

static void mac_of(Bytes secret, Bytes key, Bytes body, uint8_t *mac) {
    Blake blake = {.size = 0, .held = BLOCK};
    uint32_t length = (uint32_t)key.size;
    memcpy(blake.h, IV, 64);
    blake.h[0] ^= 0x01010000 ^ (uint64_t)secret.size << 8 ^ MAC;
    memcpy(blake.rest, secret.at, secret.size);
    take(&blake, (const uint8_t *)&length, 4); take(&blake, key.at, key.size); take(&blake, body.at, body.size);
    memset(blake.rest + blake.held, 0, BLOCK - blake.held);
    blake.size += blake.held;
    compress(&blake, blake.rest, 1);
    memcpy(mac, blake.h, MAC);
}

static PyObject *sealed(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes secret, key, vector;
    (void)module;
    if (count != 3) { PyErr_SetString(PyExc_TypeError, "sealed() takes 3 arguments"); return NULL; }
    if (!bytes_of(args[0], &secret) || !bytes_of(args[1], &key) || !bytes_of(args[2], &vector)) return NULL;
    if (!secret.size || secret.size > 64) return none();
    size_t size = CONTEXT_HEAD + vector.size;
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(size + MAC));
    if (!made) return NULL;
    uint8_t *to = (uint8_t *)PyBytes_AsString(made);
    to[0] = 1; to[1] = to[2] = 0;
    memcpy(to + CONTEXT_HEAD, vector.at, vector.size);
    mac_of(secret, key, (Bytes){to, size}, to + size);
    return made;
}

static PyObject *opened(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes secret, key, data;
    (void)module;
    if (count != 4) { PyErr_SetString(PyExc_TypeError, "opened() takes 4 arguments"); return NULL; }
    if (!bytes_of(args[0], &secret) || !bytes_of(args[1], &key) || !bytes_of(args[2], &data)) return NULL;
    size_t most = PyLong_AsSize_t(args[3]);
    if (PyErr_Occurred()) return NULL;
    if (!secret.size || secret.size > 64 || data.size < CONTEXT_HEAD + MAC) return none();
    size_t pairs = data.size - CONTEXT_HEAD - MAC;
    if (data.at[0] != 1 || data.at[1] || data.at[2] || pairs % 16 || pairs / 16 > most) return none();
    uint8_t mac[MAC], differs = 0;
    mac_of(secret, key, (Bytes){data.at, data.size - MAC}, mac);
    for (int each = 0; each < MAC; each++) differs |= mac[each] ^ data.at[data.size - MAC + each];
    if (differs) return none();
    PyObject *made = PyDict_New();
    for (size_t at = CONTEXT_HEAD; made && at < data.size - MAC; at += 16) {
        PyObject *life = PyLong_FromUnsignedLongLong(word(data.at + at));
        PyObject *latest_of = PyLong_FromUnsignedLongLong(word(data.at + at + 8));
        if (!life || !latest_of || PyDict_SetItem(made, life, latest_of) < 0) {
            Py_DecRef(made);
            made = NULL;
        }
        Py_DecRef(life); Py_DecRef(latest_of);
    }
    return made;
}

/* ---- slices of the store, for scans (kvnode.core.scan.slices) ---- */

enum { TOKEN = 8, UNDECIDED = 1 };
static const char HIDDEN[] = "\0\xffkvnode.part\0\xff";  /* as in kvnode.core.keys */

/* Return whether a scan includes a key, or -1 if the bytes are not a storage key. */
static int is_meant(Bytes key, Bytes head, int is_plain) {
    if (key.size < TOKEN + head.size || memcmp(key.at + TOKEN, head.at, head.size)) return 0;
    if (!is_plain) return 1;
    const uint8_t *end = key.at + key.size, *at = memchr(key.at + TOKEN, 0, key.size - TOKEN);
    if (!at || end - at < 2) return -1;
    const uint8_t *name = at += 2;
    while ((at = memchr(at, 0, (size_t)(end - at))) && (at + 1 == end || at[1] != 1)) at++;
    if (!at) return -1;
    size_t size = sizeof HIDDEN - 1;
    return at + 2 == end && ((size_t)(end - name) < size || memcmp(name, HIDDEN, size));
}

static int append(PyObject *list, uint64_t number) {
    PyObject *made = PyLong_FromUnsignedLongLong(number);
    int is_done = made && !PyList_Append(list, made);
    Py_DecRef(made);
    return is_done;
}

/* Append a record's fingerprint and expiry. Return 0 if the record is truncated, or on an error. */
static int add_state(PyObject *states, PyObject *lasts, Bytes key, Bytes data) {
    const uint8_t *from = data.at;
    if (data.size < HEAD) return 0;
    size_t end = HEAD + 16 * (from[2] + from[4] + ((size_t)(from[3] + from[5]) << 8)) + (size_t)META * from[1];
    if (data.size < end) return 0;
    uint64_t until = UNDECIDED;
    if (from[1] == 1 && !from[end - 11]) {
        uint64_t expires = word(from + end - 24);
        until = from[end - 12] & 1 ? 0 : expires ? expires : UINT64_MAX;
    }
    Bytes core[] = {{from, end}, key};
    return append(states, sum_of(TREE_SEED, core, 2)) && append(lasts, until);
}

static PyObject *sliced(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes head, key, data;
    (void)module;
    if (count != 3) { PyErr_SetString(PyExc_TypeError, "sliced() takes 3 arguments"); return NULL; }
    if (!bytes_of(args[1], &head)) return NULL;
    if (!PyList_Check(args[0])) return none();
    int is_plain = PyObject_IsTrue(args[2]) == 1;
    PyObject *rows = PyList_New(0), *states = PyList_New(0), *lasts = PyList_New(0), *made = NULL;
    int is_told = rows && states && lasts;
    for (Py_ssize_t each = 0; is_told && each < PyList_Size(args[0]); each++) {
        PyObject *pair = PyList_GetItem(args[0], each), *name = PyTuple_GetItem(pair, 0);
        PyObject *record = name ? PyTuple_GetItem(pair, 1) : NULL;
        is_told = record && bytes_of(name, &key) && bytes_of(record, &data);
        int which = is_told ? is_meant(key, head, is_plain) : 0;
        if (which) is_told = which > 0 && add_state(states, lasts, key, data) && !PyList_Append(rows, pair);
    }
    if (is_told) made = Py_BuildValue("(ONN)", rows, PyList_AsTuple(states), PyList_AsTuple(lasts));
    Py_DecRef(rows); Py_DecRef(states); Py_DecRef(lasts);
    if (made || PyErr_Occurred()) return made;
    return none();
}

static PyMethodDef methods[] = {
    {"sliced", (PyCFunction)(void (*)(void))sliced, METH_FASTCALL, "Filter rows for a scan."},
    {"told", (PyCFunction)(void (*)(void))told, METH_FASTCALL, "Extract a record's value."},
    {"digest", (PyCFunction)(void (*)(void))digest, METH_FASTCALL, "Hash a record's state."},
    {"sealed", (PyCFunction)(void (*)(void))sealed, METH_FASTCALL, "Encode and sign a context."},
    {"opened", (PyCFunction)(void (*)(void))opened, METH_FASTCALL, "Verify and decode a context."},
    {"is_sound", (PyCFunction)(void (*)(void))is_sound, METH_FASTCALL, "Verify a record's checksums."},
    {"taken", (PyCFunction)(void (*)(void))taken, METH_FASTCALL, "Apply a write at a replica."},
    {"renewed", (PyCFunction)(void (*)(void))renewed, METH_FASTCALL, "Apply a write at its coordinator."},
    {NULL, NULL, 0, NULL}};
static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, "_fast_record", NULL, -1, methods, NULL, NULL, NULL, NULL};
PyMODINIT_FUNC PyInit__fast_record(void) { return PyModule_Create(&module); }
