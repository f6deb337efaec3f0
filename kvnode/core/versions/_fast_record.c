/* C versions of the hottest functions, for records with one version and contexts without single dots.

   The Python definitions are in kvnode.core.writes, kvnode.core.replica.replica,
   kvnode.core.versions.record, kvnode.core.versions.context and kvnode.core.requests.scan.slices. Each function here
   returns exactly the same result, or None (False for is_valid) to leave the case to Python.
   _fast_record.pyi documents the arguments.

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

enum { HEAD = 6, META = 64, CHECKSUMMED = 56, VOTE_HEAD = 10, VOTE = 5, ENTRIES = 512, VOTES = 1024 };
enum { TOMBSTONE = 1, EXPLICIT = 2 };  /* the flags of a version */
enum { ID = 16, TOUCH_TAG = 3, TOUCH_NOTE = 25 };
static const uint32_t SEED = 0x6B766E6F, TREE_SEED = 0x74726565, DIGEST_SEED = 0x64696765;

/* ---- MurmurHash3_x64_128 (incremental), truncated to its first 64 bits ---- */

typedef struct { uint64_t h1, h2, size; uint8_t rest[16]; unsigned held; } Hash;

static uint64_t rotate(uint64_t x, int by) { return x << by | x >> (64 - by); }
static uint64_t avalanche(uint64_t k) {
    k ^= k >> 33; k *= 0xff51afd7ed558ccdULL; k ^= k >> 33; k *= 0xc4ceb9fe1a85ec53ULL;
    return k ^ k >> 33;
}
static uint64_t word(const uint8_t *at) { uint64_t found; memcpy(&found, at, 8); return found; }

static const uint64_t C1 = 0x87c37b91114253d5ULL, C2 = 0x4cf5ad432745937fULL;

static void block(Hash *hash, const uint8_t *at) {
    uint64_t k1 = word(at), k2 = word(at + 8);
    hash->h1 ^= rotate(k1 * C1, 31) * C2;
    hash->h1 = (rotate(hash->h1, 27) + hash->h2) * 5 + 0x52dce729;
    hash->h2 ^= rotate(k2 * C2, 33) * C1;
    hash->h2 = (rotate(hash->h2, 31) + hash->h1) * 5 + 0x38495ab5;
}

static Hash hash_start(uint32_t seed) { Hash hash = {seed, seed, 0, {0}, 0}; return hash; }

static void hash_add(Hash *hash, const uint8_t *data, size_t size) {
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

static uint64_t hash_finish(Hash *hash) {
    if (hash->held) {
        memset(hash->rest + hash->held, 0, 16 - hash->held);
        uint64_t k1 = word(hash->rest), k2 = word(hash->rest + 8);
        if (hash->held > 8) hash->h2 ^= rotate(k2 * C2, 33) * C1;
        hash->h1 ^= rotate(k1 * C1, 31) * C2;
    }
    hash->h1 ^= hash->size; hash->h2 ^= hash->size;
    hash->h1 += hash->h2; hash->h2 += hash->h1;
    uint64_t h1 = avalanche(hash->h1), h2 = avalanche(hash->h2);
    return h1 + h2;
}

/* ---- records ---- */

typedef struct { const uint8_t *at; size_t size; } Bytes;
typedef struct {
    Bytes all;
    size_t entries, end, payload, votes, extra;
    uint64_t actor, counter, timestamp, expires;
    uint8_t flags, type;
} Single;

static uint64_t hash_of(uint32_t seed, const Bytes *parts, int count) {
    Hash hash = hash_start(seed);
    for (int each = 0; each < count; each++) hash_add(&hash, parts[each].at, parts[each].size);
    return hash_finish(&hash);
}

/* Release the GIL to hash or copy a value of this size. That is safe because bytes are immutable. */
enum { LARGE = 1 << 16 };
static PyThreadState *release_gil(size_t size) { return size < LARGE ? NULL : PyEval_SaveThread(); }
static void acquire_gil(PyThreadState *own) { if (own) PyEval_RestoreThread(own); }

static PyObject *copy_bytes(const uint8_t *at, size_t size) {
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (!result) return NULL;
    char *to = PyBytes_AsString(result);
    PyThreadState *own = release_gil(size);
    memcpy(to, at, size);
    acquire_gil(own);
    return result;
}

static int bytes_of(PyObject *object, Bytes *found) {
    char *at; Py_ssize_t size;
    if (PyBytes_AsStringAndSize(object, &at, &size) < 0) return 0;
    found->at = (const uint8_t *)at; found->size = (size_t)size;
    return 1;
}

/* Parse and verify a record with one version and no single dots. Return 0 for any other. */
static int parse_single(Bytes key, Bytes all, size_t limit, Single *single) {
    const uint8_t *data = all.at;
    if (all.size < HEAD || data[0] != 1 || data[1] != 1 || data[4] || data[5]) return 0;
    size_t entries = data[2] | (size_t)data[3] << 8, at = HEAD + 16 * entries, end = at + META;
    if (entries > limit || all.size < end + VOTE_HEAD) return 0;
    uint32_t length; uint16_t extra, votes;
    memcpy(&length, data + at + 48, 4); memcpy(&extra, data + at + 54, 2);
    memcpy(&votes, data + end + 8, 2);
    size_t payload = end + VOTE_HEAD + (size_t)VOTE * votes;
    if (votes > VOTES || all.size != payload + extra + length) return 0;
    Bytes head[] = {key, {data, end}, {data + end + VOTE_HEAD, payload - end - VOTE_HEAD}};
    Bytes version[] = {key, {data + at, CHECKSUMMED}, {data + payload, all.size - payload}};
    if (hash_of(SEED, head, 3) != word(data + end)) return 0;
    PyThreadState *own = release_gil(all.size);
    uint64_t checksum = hash_of(SEED, version, 3);
    acquire_gil(own);
    if (checksum != word(data + at + CHECKSUMMED)) return 0;
    *single = (Single){all, entries, end, payload, votes, extra, word(data + at), word(data + at + 8),
                   word(data + at + 16), word(data + at + 40), data[at + 52], data[at + 53]};
    return 1;
}

/* ---- counters (kvnode.core.versions.types.counter) ---- */

enum { COUNTER = 1, STATE_HEAD = 2, BASE = 44, FOLD = 28, TOTAL = 24 };
enum { HAS_BASE = 1, HAS_VALUE = 2, HAS_CUT = 4 };

static uint64_t half_word(const uint8_t *at) { uint32_t found; memcpy(&found, at, 4); return found; }

static Bytes value_of(const Single *single) {
    size_t at = single->payload + single->extra;
    return (Bytes){single->all.at + at, single->all.size - at};
}

/* Return the offset of the writers' totals in a state, or 0 if it has a header or is malformed. */
static size_t totals_at(Bytes state) {
    uint64_t at = STATE_HEAD;
    if (state.size < at || state.at[0] != 1) return 0;
    if (state.at[1] & HAS_BASE) {
        if (state.size < (at += BASE)) return 0;
        at += half_word(state.at + at - 4);
        if (state.at[1] & HAS_CUT) {
            if (state.size < (at += FOLD)) return 0;
            at += TOTAL * half_word(state.at + at - 4);
        }
    }
    if (state.size < (at += FOLD)) return 0;
    return state.size == at + TOTAL * half_word(state.at + at - 4) ? (size_t)at : 0;
}

/* Whether a version is a counter that is no tombstone and has never been a typed key. */
static int is_counter(const Single *single) {
    return single->type == COUNTER && single->flags == EXPLICIT && !single->extra && !single->expires &&
           totals_at(value_of(single));
}

/* Whether a counter's state differs from an older one that has increments, and only by further ones. */
static int has_grown(Bytes state, Bytes old) {
    size_t at = totals_at(state);
    if (!at || at != totals_at(old) || at == old.size || memcmp(state.at, old.at, at - 4)) return 0;
    uint64_t least = word(state.at + at - FOLD);  /* A merge ignores writers below the horizon, and the number 0. */
    for (size_t each = at; each < state.size; each += TOTAL) {
        uint64_t writer = word(state.at + each);
        if (writer < least || (each > at && writer == least) || !word(state.at + each + 8)) return 0;
        least = writer;
    }
    for (size_t from = at; from < old.size; from += TOTAL, at += TOTAL) {
        while (at < state.size && word(state.at + at) != word(old.at + from)) at += TOTAL;
        if (at == state.size) return 0;
        int is_later = word(state.at + at + 8) > word(old.at + from + 8);
        if (!is_later && memcmp(state.at + at, old.at + from, TOTAL)) return 0;
    }
    return state.size != old.size || memcmp(state.at, old.at, old.size);
}

/* Whether a counter certainly needs no cleanup (kvnode.core.versions.types.counter_cleanup).
   If so, neither does a state from which it has grown. */
static int needs_no_cleanup(Bytes state, size_t kept) {
    size_t at = totals_at(state);
    if (!at || at == state.size || state.size - at >= TOTAL * kept) return 0;
    uint8_t has = state.at[1];
    if (!(has & HAS_BASE)) return 1;
    return !word(state.at + STATE_HEAD + 24) && (has & HAS_VALUE || !(has & HAS_CUT));
}

/* ---- a write from its coordinator ---- */

static const uint8_t *id_of(const Single *single) { return single->all.at + single->end - META + 24; }
static int is_permanent(const Single *single) { return !single->expires && !(single->flags & TOMBSTONE); }

/* Return a context's counter for an actor. `near` is the index at which the actor is expected. */
static uint64_t counter_of(const Single *single, uint64_t actor, size_t near) {
    const uint8_t *pairs = single->all.at + HEAD;
    if (near < single->entries && word(pairs + 16 * near) == actor) return word(pairs + 16 * near + 8);
    for (size_t each = 0; each < single->entries; each++)
        if (word(pairs + 16 * each) == actor) return word(pairs + 16 * each + 8);
    return 0;
}

/* Whether a context lists each actor once, in ascending order, as nodes write it. */
static int is_ordered(const Single *single) {
    const uint8_t *pairs = single->all.at + HEAD;
    for (size_t each = 1; each < single->entries; each++)
        if (word(pairs + 16 * (each - 1)) >= word(pairs + 16 * each)) return 0;
    return 1;
}

static int has_seen(const Single *sent, const Single *held) {
    const uint8_t *pairs = held->all.at + HEAD;
    if (!is_ordered(sent) || !is_ordered(held)) return 0;
    for (size_t each = 0; each < held->entries; each++) {
        uint64_t actor = word(pairs + 16 * each), counter = word(pairs + 16 * each + 8);
        if (actor == sent->actor && counter >= sent->counter) return 0;
        if (counter_of(sent, actor, each) < counter) return 0;
    }
    return 1;
}

/* Return a node's vote for a record's only version. The index 0 is the fifth byte of `voter`. */
static Bytes vote_of(const uint64_t *voter) { return (Bytes){(const uint8_t *)voter, VOTE}; }

static Bytes votes_of(const Single *single) {
    return (Bytes){single->all.at + single->end + VOTE_HEAD, VOTE * single->votes};
}

/* Write the union of two lists of votes. Return its length, or -1 if a list is out of order. */
static int merge_votes(Bytes left, Bytes right, uint8_t *out) {
    int count = 0;
    for (size_t l = 0, r = 0; l < left.size || r < right.size; count++, out += VOTE) {
        uint64_t one = l < left.size ? half_word(left.at + l) : UINT64_MAX;
        uint64_t other = r < right.size ? half_word(right.at + r) : UINT64_MAX;
        if (count == VOTES) return -1;
        memcpy(out, one <= other ? left.at + l : right.at + r, VOTE);
        if (count && half_word(out) <= half_word(out - VOTE)) return -1;
        l += VOTE * (one <= other); r += VOTE * (other <= one);
    }
    return count;
}

static int is_touched(const Single *single) {
    return single->extra && single->all.at[single->payload] == TOUCH_TAG;
}

/* Whether a version is a touched copy of another one's write (kvnode.core.versions.touch_note). */
static int renews(const Single *copy, const Single *old) {
    if (!is_touched(copy) || copy->extra < TOUCH_NOTE) return 0;
    return copy->timestamp == old->timestamp && !memcmp(id_of(copy), id_of(old), ID);
}

/* Apply a write if both records have this type. `kept` concerns only counters. */
static PyObject *accept_typed(PyObject *const *args, uint8_t type, size_t kept) {
    Bytes key, stored_bytes, sent_bytes;
    Single held, sent;
    if (!bytes_of(args[0], &key) || !bytes_of(args[2], &sent_bytes)) return NULL;
    int is_repair = args[3] == Py_None;
    uint64_t voter = is_repair ? 0 : (uint32_t)PyLong_AsUnsignedLong(args[3]);
    size_t limit = PyLong_AsSize_t(args[4]);
    if (PyErr_Occurred()) return NULL;
    if (is_repair && (type || args[1] == Py_None)) return none();
    if (!parse_single(key, sent_bytes, limit, &sent) || sent.type != type) return none();
    if (!sent.counter || (type && !is_counter(&sent))) return none();
    /* A touched version inherits the stored votes, which are merged here only for a repair. */
    if (!is_repair && is_touched(&sent)) return none();
    uint64_t before = 0;
    int permanent = type ? needs_no_cleanup(value_of(&sent), kept) : is_permanent(&sent);
    if (args[1] != Py_None) {
        if (!bytes_of(args[1], &stored_bytes)) return NULL;
        if (!parse_single(key, stored_bytes, limit, &held) || !has_seen(&sent, &held)) return none();
        if (held.type != type || (is_repair && !renews(&sent, &held))) return none();
        if (type && !(is_counter(&held) && has_grown(value_of(&sent), value_of(&held)))) return none();
        Bytes parts[] = {{held.all.at, held.end}, key};
        before = hash_of(TREE_SEED, parts, 2);
        permanent = permanent && is_permanent(&held);
    }
    uint8_t votes[VOTE * VOTES];
    Bytes added = is_repair ? votes_of(&held) : vote_of(&voter);
    int many = merge_votes(votes_of(&sent), added, votes);
    if (many < 0) return none();
    size_t payload = sent.end + VOTE_HEAD + (size_t)VOTE * many, rest = sent.all.size - sent.payload;
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(payload + rest));
    if (!result) return NULL;
    uint8_t *to = (uint8_t *)PyBytes_AsString(result);
    memcpy(to, sent.all.at, sent.end); memcpy(to + sent.end + VOTE_HEAD, votes, (size_t)VOTE * many);
    PyThreadState *own = release_gil(rest);
    memcpy(to + payload, sent.all.at + sent.payload, rest);
    acquire_gil(own);
    Bytes head[] = {key, {to, sent.end}, {votes, (size_t)VOTE * many}};
    uint64_t sum = hash_of(SEED, head, 3);
    memcpy(to + sent.end, &sum, 8); memcpy(to + sent.end + 8, &many, 2);
    Bytes metadata[] = {{to, sent.end}, key};
    return Py_BuildValue("(NKKKKKi)", result, sent.actor, sent.counter, sent.timestamp, before,
                         hash_of(TREE_SEED, metadata, 2), permanent);
}

static PyObject *accept_write(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    (void)module;
    if (count != 5) { PyErr_SetString(PyExc_TypeError, "accept_write() takes 5 arguments"); return NULL; }
    return accept_typed(args, 0, 0);
}

static PyObject *accept_count(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    (void)module;
    if (count != 6) { PyErr_SetString(PyExc_TypeError, "accept_count() takes 6 arguments"); return NULL; }
    size_t kept = PyLong_AsSize_t(args[5]);
    return PyErr_Occurred() ? NULL : accept_typed(args, COUNTER, kept);
}

/* ---- a client's write ---- */

enum { CLIENT = 8, KEPT = 4, LISTED_MAX = 2 * KEPT, TAG = 2, LIST_BYTES = 2 + ID * LISTED_MAX };
typedef struct { uint64_t actor, counter; } Entry;
typedef struct { const uint8_t *ids[LISTED_MAX + 1]; size_t count; } WriteIds;

/* Add a write id to a list. Of two ids that agree in their first `prefix` bytes, keep the greater. */
static void add_write_id(WriteIds *list, const uint8_t *id, size_t prefix) {
    for (size_t each = 0; each < list->count; each++)
        if (!memcmp(list->ids[each], id, prefix)) {
            if (memcmp(list->ids[each], id, ID) < 0) list->ids[each] = id;
            return;
        }
    list->ids[list->count++] = id;
}

/* Encode the writes that a put replaces, as kvnode.core.versions.duplicates.encode_replaced does.
   Return the length, or -1 if the put is a retry or the stored extension has another format. */
static int encode_replaced(const uint8_t *id, int is_explicit, const Single *old, uint8_t *out) {
    const uint8_t *old_id = id_of(old), *listed = old->all.at + old->payload;
    size_t total = old->extra / ID, count = 0;
    if (old->extra && (old->extra % ID != 2 || listed[0] != TAG || listed[1] > total)) return -1;
    if (total > LISTED_MAX || !memcmp(id, old_id, ID)) return -1;
    WriteIds plain = {.count = 0}, explicit = {.count = 0};
    for (size_t each = 0; each <= total; each++) {
        const uint8_t *other = each ? listed + 2 + ID * (each - 1) : old_id;
        if (each ? each > listed[1] : old->flags & EXPLICIT) {
            if (is_explicit && !memcmp(id, other, ID)) return -1;
            add_write_id(&explicit, other, ID);
        } else if (is_explicit || memcmp(id, other, CLIENT)) {
            add_write_id(&plain, other, CLIENT);
        } else if (memcmp(id, other, ID) <= 0) {
            return -1;  /* A later plain put of the same client has replaced this one. */
        }
    }
    for (size_t each = 0; each < plain.count && each < KEPT; each++)
        memcpy(out + 2 + ID * count++, plain.ids[each], ID);
    out[0] = TAG; out[1] = (uint8_t)count;
    for (size_t each = 0; each < explicit.count && each < KEPT; each++)
        memcpy(out + 2 + ID * count++, explicit.ids[each], ID);
    return count ? (int)(2 + ID * count) : 0;
}

/* Extend a context to cover an actor's counter, keeping it sorted. Return the number of entries. */
static size_t cover(Entry *entries, size_t count, uint64_t actor, uint64_t counter) {
    size_t at = count;
    while (at && entries[at - 1].actor > actor) at--;
    if (at && entries[at - 1].actor == actor) {
        if (entries[at - 1].counter < counter) entries[at - 1].counter = counter;
        return count;
    }
    memmove(entries + at + 1, entries + at, (count - at) * sizeof(Entry));
    entries[at] = (Entry){actor, counter};
    return count + 1;
}

typedef struct {
    uint64_t actor, counter, timestamp, expires;
    const uint8_t *id;
    uint8_t flags, type;
    Bytes extension, value;
} NewVersion;

/* Encode a record with one version and these votes, and return it as an EncodedChange. */
static PyObject *encode_change(Bytes key, const Entry *vector, size_t entries, const NewVersion *made,
                               Bytes votes, uint64_t before, int permanent) {
    uint64_t actor = made->actor, counter = made->counter, timestamp = made->timestamp;
    size_t extra = made->extension.size;
    Bytes value = made->value;
    size_t at = HEAD + 16 * entries, end = at + META, payload = end + VOTE_HEAD + votes.size;
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(payload + extra + value.size));
    if (!result) return NULL;
    uint8_t *to = (uint8_t *)PyBytes_AsString(result);
    uint32_t length = (uint32_t)value.size; uint16_t more = (uint16_t)extra, many = (uint16_t)(votes.size / VOTE);
    const uint8_t head[HEAD] = {1, 1, (uint8_t)entries, (uint8_t)(entries >> 8), 0, 0};
    memcpy(to, head, HEAD); memcpy(to + HEAD, vector, 16 * entries);
    memcpy(to + at, &actor, 8); memcpy(to + at + 8, &counter, 8); memcpy(to + at + 16, &timestamp, 8);
    memcpy(to + at + 24, made->id, ID); memcpy(to + at + 40, &made->expires, 8); memcpy(to + at + 48, &length, 4);
    to[at + 52] = made->flags; to[at + 53] = made->type; memcpy(to + at + 54, &more, 2);
    Bytes version[] = {key, {to + at, CHECKSUMMED}, {to + payload, extra + value.size}};
    PyThreadState *own = release_gil(value.size);
    memcpy(to + payload, made->extension.at, extra); memcpy(to + payload + extra, value.at, value.size);
    uint64_t sum = hash_of(SEED, version, 3);
    acquire_gil(own);
    memcpy(to + at + CHECKSUMMED, &sum, 8);
    memcpy(to + end + VOTE_HEAD, votes.at, votes.size);
    Bytes voted[] = {key, {to, end}, votes};
    sum = hash_of(SEED, voted, 3);
    memcpy(to + end, &sum, 8); memcpy(to + end + 8, &many, 2);
    Bytes metadata[] = {{to, end}, key};
    return Py_BuildValue("(NKKKKKi)", result, actor, counter, timestamp, before, hash_of(TREE_SEED, metadata, 2), permanent);
}

static PyObject *apply_put(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes key, stored_bytes, id, value;
    Single held = {.actor = 0};
    (void)module;
    if (count != 12) { PyErr_SetString(PyExc_TypeError, "apply_put() takes 12 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[3], &id) || !bytes_of(args[7], &value)) return NULL;
    uint64_t timestamp = PyLong_AsUnsignedLongLong(args[4]), expires = PyLong_AsUnsignedLongLong(args[5]);
    uint8_t flags = PyLong_AsUnsignedLong(args[6]) & (TOMBSTONE | EXPLICIT);
    uint64_t actor = PyLong_AsUnsignedLongLong(args[8]), counter = PyLong_AsUnsignedLongLong(args[9]);
    uint64_t voter = (uint32_t)PyLong_AsUnsignedLong(args[10]);
    size_t limit = PyLong_AsSize_t(args[11]), entries = 0;
    if (PyErr_Occurred()) return NULL;
    Entry vector[ENTRIES + 1];
    uint8_t replaced[LIST_BYTES];
    int extra = 0, permanent = !(flags & TOMBSTONE) && !expires, is_replaced = 1;
    uint64_t before = 0;
    if (limit > ENTRIES || id.size != ID || !PyDict_Check(args[2])) return none();
    if ((size_t)PyDict_Size(args[2]) > limit) return none();
    if (args[1] != Py_None) {
        if (!bytes_of(args[1], &stored_bytes)) return NULL;
        if (!parse_single(key, stored_bytes, limit, &held) || held.type) return none();
        if ((extra = encode_replaced(id.at, flags & EXPLICIT, &held, replaced)) < 0) return none();
        is_replaced = !(flags & EXPLICIT) && held.timestamp < timestamp;
        entries = held.entries;
        memcpy(vector, held.all.at + HEAD, 16 * entries);
        if (!is_ordered(&held)) return none();
        Bytes parts[] = {{held.all.at, held.end}, key};
        before = hash_of(TREE_SEED, parts, 2);
        permanent = permanent && is_permanent(&held);
    }
    PyObject *name, *number;
    for (Py_ssize_t place = 0; PyDict_Next(args[2], &place, &name, &number);) {
        if (entries == limit) return none();
        Entry seen = {PyLong_AsUnsignedLongLong(name), PyLong_AsUnsignedLongLong(number)};
        if (seen.counter) entries = cover(vector, entries, seen.actor, seen.counter);
        is_replaced = is_replaced || (seen.actor == held.actor && seen.counter >= held.counter);
    }
    entries = cover(vector, entries, actor, counter);
    if (PyErr_Occurred()) return NULL;
    if (entries > limit || !is_replaced) return none();
    NewVersion version = {actor, counter, timestamp, expires, id.at, flags, 0, {replaced, (size_t)extra}, value};
    return encode_change(key, vector, entries, &version, vote_of(&voter), before, permanent);
}

static PyObject *apply_touch(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes key, stored_bytes, read_bytes;
    Single held, read;
    (void)module;
    if (count != 9) { PyErr_SetString(PyExc_TypeError, "apply_touch() takes 9 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[1], &stored_bytes) || !bytes_of(args[2], &read_bytes)) return NULL;
    uint64_t stamp = PyLong_AsUnsignedLongLong(args[3]), expires = PyLong_AsUnsignedLongLong(args[4]);
    uint64_t now = PyLong_AsUnsignedLongLong(args[5]);
    uint64_t actor = PyLong_AsUnsignedLongLong(args[6]), counter = PyLong_AsUnsignedLongLong(args[7]);
    size_t limit = PyLong_AsSize_t(args[8]);
    if (PyErr_Occurred()) return NULL;
    if (limit > ENTRIES || !parse_single(key, stored_bytes, limit, &held) || !is_ordered(&held)) return none();
    if (held.type || held.flags & ~EXPLICIT || (held.expires && held.expires <= now)) return none();
    if (!parse_single(key, read_bytes, limit, &read) || read.type) return none();
    int is_same = read.end == held.end && !memcmp(read.all.at, held.all.at, held.end);
    if (!is_same && !(renews(&held, &read) && has_seen(&held, &read))) return none();
    /* A note has the original version's actor and counter at byte 1, and the touch's timestamp at 17. */
    const uint8_t *old = held.all.at + held.payload;
    size_t old_note = is_touched(&held) ? TOUCH_NOTE : 0, listed = held.extra - old_note;
    if (held.extra < old_note || listed > LIST_BYTES || (listed && old[old_note] != TAG)) return none();
    if ((old_note ? word(old + 17) : held.timestamp) >= stamp) return none();
    uint8_t extension[TOUCH_NOTE + LIST_BYTES] = {TOUCH_TAG}, votes[VOTE * VOTES];
    memcpy(extension + 1, old_note ? old + 1 : held.all.at + held.end - META, 16);
    memcpy(extension + 17, &stamp, 8); memcpy(extension + TOUCH_NOTE, old + old_note, listed);
    Entry vector[ENTRIES + 1];
    memcpy(vector, held.all.at + HEAD, 16 * held.entries);
    size_t entries = cover(vector, held.entries, actor, counter);
    int many = merge_votes(votes_of(&held), votes_of(&read), votes);
    if (many < 0 || entries > limit || counter_of(&held, actor, 0) >= counter) return none();
    NewVersion version = {actor, counter, held.timestamp, expires, id_of(&held), held.flags, 0,
                          {extension, TOUCH_NOTE + listed}, value_of(&held)};
    Bytes parts[] = {{held.all.at, held.end}, key};
    return encode_change(key, vector, entries, &version, (Bytes){votes, (size_t)VOTE * many},
                         hash_of(TREE_SEED, parts, 2), !expires && is_permanent(&held));
}

static PyObject *counter_state(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes key, data;
    Single single;
    (void)module;
    if (count != 3) { PyErr_SetString(PyExc_TypeError, "counter_state() takes 3 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[1], &data)) return NULL;
    size_t limit = PyLong_AsSize_t(args[2]);
    if (PyErr_Occurred()) return NULL;
    if (!parse_single(key, data, limit, &single) || !is_counter(&single)) return none();
    Bytes state = value_of(&single);
    return copy_bytes(state.at, state.size);
}

static PyObject *apply_count(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes key, stored_bytes, state;
    Single held;
    (void)module;
    if (count != 9) { PyErr_SetString(PyExc_TypeError, "apply_count() takes 9 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[2], &state)) return NULL;
    uint64_t timestamp = PyLong_AsUnsignedLongLong(args[3]), before = 0;
    uint64_t actor = PyLong_AsUnsignedLongLong(args[4]), counter = PyLong_AsUnsignedLongLong(args[5]);
    uint64_t voter = (uint32_t)PyLong_AsUnsignedLong(args[6]);
    size_t limit = PyLong_AsSize_t(args[7]), kept = PyLong_AsSize_t(args[8]), entries = 0;
    if (PyErr_Occurred()) return NULL;
    if (limit > ENTRIES) return none();
    Entry vector[ENTRIES + 1];
    if (args[1] != Py_None) {
        if (!bytes_of(args[1], &stored_bytes)) return NULL;
        if (!parse_single(key, stored_bytes, limit, &held) || !is_ordered(&held)) return none();
        if (!is_counter(&held) || !has_grown(state, value_of(&held))) return none();
        entries = held.entries;
        memcpy(vector, held.all.at + HEAD, 16 * entries);
        Bytes parts[] = {{held.all.at, held.end}, key};
        before = hash_of(TREE_SEED, parts, 2);
    }
    if ((entries = cover(vector, entries, actor, counter)) > limit) return none();
    uint8_t id[ID];  /* the dot, big-endian */
    for (int each = 0; each < 8; each++) {
        id[7 - each] = (uint8_t)(actor >> 8 * each);
        id[15 - each] = (uint8_t)(counter >> 8 * each);
    }
    NewVersion version = {actor, counter, timestamp, 0, id, EXPLICIT, COUNTER, {id, 0}, state};
    return encode_change(key, vector, entries, &version, vote_of(&voter), before, needs_no_cleanup(state, kept));
}

static PyObject *is_valid(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes key, data;
    Single single;
    (void)module;
    if (count != 3) { PyErr_SetString(PyExc_TypeError, "is_valid() takes 3 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[1], &data)) return NULL;
    size_t limit = PyLong_AsSize_t(args[2]);
    if (PyErr_Occurred()) return NULL;
    return PyBool_FromLong(parse_single(key, data, limit, &single));
}

/* ---- reads ---- */

static PyObject *visible_value(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes key, data;
    Single single;
    (void)module;
    if (count != 3) { PyErr_SetString(PyExc_TypeError, "visible_value() takes 3 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[1], &data)) return NULL;
    size_t limit = PyLong_AsSize_t(args[2]);
    if (PyErr_Occurred()) return NULL;
    if (!parse_single(key, data, limit, &single) || single.type) return none();
    size_t value = single.payload + single.extra;
    Bytes metadata[] = {{data.at, single.end}};
    PyObject *found = copy_bytes(data.at + value, data.size - value);
    if (!found) return NULL;
    PyObject *vector = copy_bytes(data.at + HEAD, 16 * single.entries);
    if (!vector) { Py_DecRef(found); return NULL; }
    return Py_BuildValue("(NKKNNK)", found, single.timestamp, single.expires,
                         PyBool_FromLong(single.flags & TOMBSTONE), vector, hash_of(DIGEST_SEED, metadata, 1));
}

static PyObject *digest(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes key, data;
    Single single;
    (void)module;
    if (count != 3) { PyErr_SetString(PyExc_TypeError, "digest() takes 3 arguments"); return NULL; }
    if (!bytes_of(args[0], &key) || !bytes_of(args[1], &data)) return NULL;
    size_t limit = PyLong_AsSize_t(args[2]);
    if (PyErr_Occurred()) return NULL;
    if (!parse_single(key, data, limit, &single)) return none();
    Bytes metadata[] = {{data.at, single.end}};
    return PyLong_FromUnsignedLongLong(hash_of(DIGEST_SEED, metadata, 1));
}

/* ---- contexts, signed with a keyed BLAKE2b (RFC 7693) of 16 bytes ---- */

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

static void blake_mix(uint64_t *v, int a, int b, int c, int d, uint64_t x, uint64_t y) {
    v[a] += v[b] + x; v[d] = rotate(v[d] ^ v[a], 32); v[c] += v[d]; v[b] = rotate(v[b] ^ v[c], 40);
    v[a] += v[b] + y; v[d] = rotate(v[d] ^ v[a], 48); v[c] += v[d]; v[b] = rotate(v[b] ^ v[c], 1);
}

static void compress(Blake *blake, const uint8_t *at, int is_last) {
    uint64_t v[16], m[16];
    memcpy(v, blake->h, 64); memcpy(v + 8, IV, 64); memcpy(m, at, BLOCK);
    v[12] ^= blake->size;
    if (is_last) v[14] = ~v[14];
    for (int round = 0; round < 12; round++) {
        const uint8_t *s = SIGMA[round % 10];
        for (int each = 0; each < 4; each++)
            blake_mix(v, each, each + 4, each + 8, each + 12, m[s[2 * each]], m[s[2 * each + 1]]);
        for (int each = 0; each < 4; each++)
            blake_mix(v, each, (each + 1) % 4 + 4, (each + 2) % 4 + 8, (each + 3) % 4 + 12, m[s[2 * each + 8]],
                    m[s[2 * each + 9]]);
    }
    for (int each = 0; each < 8; each++) blake->h[each] ^= v[each] ^ v[each + 8];
}

static void blake_add(Blake *blake, const uint8_t *data, size_t size) {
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
    blake_add(&blake, (const uint8_t *)&length, 4);
    blake_add(&blake, key.at, key.size);
    blake_add(&blake, body.at, body.size);
    memset(blake.rest + blake.held, 0, BLOCK - blake.held);
    blake.size += blake.held;
    compress(&blake, blake.rest, 1);
    memcpy(mac, blake.h, MAC);
}

static PyObject *sign_context(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes secret, key, vector;
    (void)module;
    if (count != 3) { PyErr_SetString(PyExc_TypeError, "sign_context() takes 3 arguments"); return NULL; }
    if (!bytes_of(args[0], &secret) || !bytes_of(args[1], &key) || !bytes_of(args[2], &vector)) return NULL;
    if (!secret.size || secret.size > 64) return none();
    size_t size = CONTEXT_HEAD + vector.size;
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(size + MAC));
    if (!result) return NULL;
    uint8_t *to = (uint8_t *)PyBytes_AsString(result);
    to[0] = 1; to[1] = to[2] = 0;
    memcpy(to + CONTEXT_HEAD, vector.at, vector.size);
    mac_of(secret, key, (Bytes){to, size}, to + size);
    return result;
}

static PyObject *open_context(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes secret, key, data;
    (void)module;
    if (count != 4) { PyErr_SetString(PyExc_TypeError, "open_context() takes 4 arguments"); return NULL; }
    if (!bytes_of(args[0], &secret) || !bytes_of(args[1], &key) || !bytes_of(args[2], &data)) return NULL;
    size_t limit = PyLong_AsSize_t(args[3]);
    if (PyErr_Occurred()) return NULL;
    if (!secret.size || secret.size > 64 || data.size < CONTEXT_HEAD + MAC) return none();
    size_t pairs = data.size - CONTEXT_HEAD - MAC;
    if (data.at[0] != 1 || data.at[1] || data.at[2] || pairs % 16 || pairs / 16 > limit) return none();
    uint8_t mac[MAC], differs = 0;
    mac_of(secret, key, (Bytes){data.at, data.size - MAC}, mac);
    for (int each = 0; each < MAC; each++) differs |= mac[each] ^ data.at[data.size - MAC + each];
    if (differs) return none();
    PyObject *result = PyDict_New();
    for (size_t at = CONTEXT_HEAD; result && at < data.size - MAC; at += 16) {
        PyObject *actor = PyLong_FromUnsignedLongLong(word(data.at + at));
        PyObject *number = PyLong_FromUnsignedLongLong(word(data.at + at + 8));
        if (!actor || !number || PyDict_SetItem(result, actor, number) < 0) {
            Py_DecRef(result);
            result = NULL;
        }
        Py_DecRef(actor); Py_DecRef(number);
    }
    return result;
}

/* ---- slices of the store, for scans (kvnode.core.requests.scan.slices) ---- */

enum { TOKEN = 8, UNDECIDED = 1 };
static const char HIDDEN[] = "\0\xffkvnode.part\0\xff";  /* as in kvnode.core.keys */

/* Return whether a scan includes a key, or -1 if the bytes are not a storage key. */
static int is_in_scan(Bytes key, Bytes head, int is_plain) {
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
    PyObject *result = PyLong_FromUnsignedLongLong(number);
    int is_done = result && !PyList_Append(list, result);
    Py_DecRef(result);
    return is_done;
}

/* Append a record's fingerprint and expiry. Return 0 if the record is truncated, or on an error. */
static int add_state(PyObject *states, PyObject *expiries, Bytes key, Bytes data) {
    const uint8_t *from = data.at;
    if (data.size < HEAD) return 0;
    size_t end = HEAD + 16 * (from[2] + from[4] + ((size_t)(from[3] + from[5]) << 8)) + (size_t)META * from[1];
    if (data.size < end) return 0;
    uint64_t until = UNDECIDED;
    if (from[1] == 1 && !from[end - 11]) {
        uint64_t expires = word(from + end - 24);
        until = from[end - 12] & TOMBSTONE ? 0 : expires ? expires : UINT64_MAX;
    }
    Bytes metadata[] = {{from, end}, key};
    return append(states, hash_of(TREE_SEED, metadata, 2)) && append(expiries, until);
}

static PyObject *filter_slice(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Bytes head, key, data;
    (void)module;
    if (count != 3) { PyErr_SetString(PyExc_TypeError, "filter_slice() takes 3 arguments"); return NULL; }
    if (!bytes_of(args[1], &head)) return NULL;
    if (!PyList_Check(args[0])) return none();
    int is_plain = PyObject_IsTrue(args[2]) == 1;
    PyObject *rows = PyList_New(0), *states = PyList_New(0), *expiries = PyList_New(0), *result = NULL;
    int is_ok = rows && states && expiries;
    for (Py_ssize_t each = 0; is_ok && each < PyList_Size(args[0]); each++) {
        PyObject *pair = PyList_GetItem(args[0], each), *name = PyTuple_GetItem(pair, 0);
        PyObject *record = name ? PyTuple_GetItem(pair, 1) : NULL;
        is_ok = record && bytes_of(name, &key) && bytes_of(record, &data);
        int which = is_ok ? is_in_scan(key, head, is_plain) : 0;
        if (which) is_ok = which > 0 && add_state(states, expiries, key, data) && !PyList_Append(rows, pair);
    }
    if (is_ok) result = Py_BuildValue("(ONN)", rows, PyList_AsTuple(states), PyList_AsTuple(expiries));
    Py_DecRef(rows); Py_DecRef(states); Py_DecRef(expiries);
    if (result || PyErr_Occurred()) return result;
    return none();
}

static PyMethodDef methods[] = {
    {"filter_slice", (PyCFunction)(void (*)(void))filter_slice, METH_FASTCALL, "Filter rows for a scan."},
    {"visible_value", (PyCFunction)(void (*)(void))visible_value, METH_FASTCALL, "Extract a record's value."},
    {"digest", (PyCFunction)(void (*)(void))digest, METH_FASTCALL, "Hash a record's state."},
    {"sign_context", (PyCFunction)(void (*)(void))sign_context, METH_FASTCALL, "Encode and sign a context."},
    {"open_context", (PyCFunction)(void (*)(void))open_context, METH_FASTCALL, "Verify and decode a context."},
    {"is_valid", (PyCFunction)(void (*)(void))is_valid, METH_FASTCALL, "Verify a record's checksums."},
    {"accept_write", (PyCFunction)(void (*)(void))accept_write, METH_FASTCALL, "Apply a write at a replica."},
    {"apply_put", (PyCFunction)(void (*)(void))apply_put, METH_FASTCALL, "Apply a write at its coordinator."},
    {"apply_touch", (PyCFunction)(void (*)(void))apply_touch, METH_FASTCALL, "Apply a touch at its coordinator."},
    {"counter_state", (PyCFunction)(void (*)(void))counter_state, METH_FASTCALL, "Extract a counter's state."},
    {"accept_count", (PyCFunction)(void (*)(void))accept_count, METH_FASTCALL, "Apply increments at a replica."},
    {"apply_count", (PyCFunction)(void (*)(void))apply_count, METH_FASTCALL, "Store a counter's next state."},
    {NULL, NULL, 0, NULL}};
static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, "_fast_record", NULL, -1, methods, NULL, NULL, NULL, NULL};
PyMODINIT_FUNC PyInit__fast_record(void) { return PyModule_Create(&module); }
