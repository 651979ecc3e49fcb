/* A minimal replicated block device in C. replicator.py is the same program, and describes the design.
 *
 * Usage: replicator ROLE DIRECTORY DESCRIPTOR...
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <nmmintrin.h>
#include <openssl/ssl.h>
#include <poll.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <unistd.h>

#define KIB 1024
#define MIB (1024 * KIB)
#define LOG_SIZE (16 * MIB)
#define DEVICE_SIZE (64 * MIB)
#define BLOCK 4096
#define MAX_BATCH_REQUESTS 32
#define FULL_BATCH_BYTES (128 * KIB)
#define LARGE_WRITE_BYTES (256 * KIB)
#define MAX_UNANSWERED 256

typedef struct {
    uint64_t id, offset;
    uint32_t length, is_write;
} Request;

typedef struct {
    uint32_t count, size;
    Request requests[MAX_BATCH_REQUESTS];
} Batch;

#define HEADER_SIZE offsetof(Batch, requests)
#define FOR_EACH(request, batch) \
    for (const Request *request = (batch)->requests; request < (batch)->requests + (batch)->count; request++)

static const char *role, *directory;

static void check(bool ok, const char *operation) {
    if (!ok) {
        fprintf(stderr, "%s: cannot %s: %s\n", role, operation, strerror(errno));
        _exit(1);
    }
}

static char *path_of(const char *name, const char *extension) {
    char *path;
    check(asprintf(&path, "%s/%s.%s", directory, name, extension) > 0, "allocate memory");
    return path;
}

/* Return aligned memory for the data of one batch. A block before it has room for the header and the requests. */
static char *new_buffer(void) {
    char *memory = mmap(NULL, 40 * MIB, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    check(memory != MAP_FAILED, "allocate memory");
    madvise(memory, 40 * MIB, MADV_HUGEPAGE);
    return memory + BLOCK;
}

/* Connections */

static SSL *secure(int descriptor, bool is_server) {
    SSL_CTX *context = SSL_CTX_new(TLS_method());
    SSL_CTX_use_certificate_chain_file(context, path_of("tls", "crt"));
    SSL_CTX_use_PrivateKey_file(context, path_of("tls", "key"), SSL_FILETYPE_PEM);
    SSL_CTX_load_verify_locations(context, path_of("ca", "crt"), NULL);
    SSL_CTX_set_verify(context, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, NULL);
    SSL_CTX_set_num_tickets(context, 0);
    /* With buffers in both directions, one system call moves many TLS records. */
    SSL_CTX_set_read_ahead(context, 1);
    SSL_CTX_set_default_read_buffer_len(context, 256 * KIB);
    BIO *output = BIO_new(BIO_f_buffer());
    BIO_set_write_buffer_size(output, 256 * KIB);
    SSL *peer = SSL_new(context);
    SSL_set_bio(peer, BIO_new_socket(descriptor, 0), BIO_push(output, BIO_new_socket(descriptor, 0)));
    check((is_server ? SSL_accept(peer) : SSL_connect(peer)) == 1, "complete the TLS handshake");
    return peer;
}

static void send_bytes(SSL *peer, const void *data, int size) {
    check(SSL_write(peer, data, size) == size && BIO_flush(SSL_get_wbio(peer)) == 1, "send");
}

/* Receive exactly `size` bytes. Exit if the peer has. */
static void receive_bytes(SSL *peer, void *target, int size) {
    for (int done = 0; done < size;) {
        int received = SSL_read(peer, (char *)target + done, size - done);
        if (received <= 0) _exit(0);
        done += received;
    }
}

static void send_batch(SSL *peer, const Batch *batch, char *data) {
    size_t prefix = HEADER_SIZE + batch->count * sizeof(Request);
    memcpy(data - prefix, batch, prefix);
    send_bytes(peer, data - prefix, prefix + batch->size);
}

static void receive_batch(SSL *peer, Batch *batch, char *data) {
    receive_bytes(peer, batch, HEADER_SIZE);
    receive_bytes(peer, batch->requests, batch->count * sizeof(Request));
    receive_bytes(peer, data, batch->size);
}

/* Wait until a descriptor is readable, or OpenSSL has read ahead on it. A peer is NULL if there is no TLS. */
static void wait_for_input(struct pollfd *inputs, SSL **peers, int count) {
    bool has_pending = false;
    for (int i = 0; i < count; i++) {
        inputs[i].revents = peers[i] && SSL_has_pending(peers[i]) ? POLLIN : 0;
        has_pending |= inputs[i].revents;
    }
    if (!has_pending) poll(inputs, count, -1);
}

/* The replica */

static uint32_t checksums[DEVICE_SIZE / BLOCK];
static int log_file, data_file, synced_data_file, log_end;

/* Compute the CRC-32C of each block. Four at a time keep the processor's pipeline full. */
static void checksum_blocks(const char *data, uint32_t length, uint32_t *results) {
    enum { WORDS = BLOCK / 8 };
    const uint64_t *words = (const uint64_t *)data;
    uint32_t blocks = length / BLOCK;
    for (; blocks >= 4; blocks -= 4, words += 4 * WORDS) {
        uint64_t a = ~0u, b = ~0u, c = ~0u, d = ~0u;
        for (int i = 0; i < WORDS; i++) {
            a = _mm_crc32_u64(a, words[i]);
            b = _mm_crc32_u64(b, words[i + WORDS]);
            c = _mm_crc32_u64(c, words[i + 2 * WORDS]);
            d = _mm_crc32_u64(d, words[i + 3 * WORDS]);
        }
        *results++ = ~a;
        *results++ = ~b;
        *results++ = ~c;
        *results++ = ~d;
    }
    for (; blocks; blocks--, words += WORDS) {
        uint64_t crc = ~0u;
        for (int i = 0; i < WORDS; i++) crc = _mm_crc32_u64(crc, words[i]);
        *results++ = ~crc;
    }
}

static void open_replica(void) {
    int synced = O_WRONLY | O_DIRECT | O_DSYNC;
    log_file = open(path_of(role, "log"), synced);
    synced_data_file = open(path_of(role, "data"), synced);
    data_file = open(path_of(role, "data"), O_RDWR);
    check(log_file >= 0 && synced_data_file >= 0 && data_file >= 0, "open the replica");
}

static bool is_large_write(const Batch *batch) {
    return batch->count == 1 && batch->size >= LARGE_WRITE_BYTES;
}

static void write_data(int file, const Batch *batch, const char *data) {
    FOR_EACH(request, batch) {
        check(pwrite(file, data, request->length, request->offset) == request->length, "write the data file");
        data += request->length;
    }
}

/* Make a batch of writes durable. A large write goes directly to its place, and only its request is logged. */
static void store(const Batch *batch, char *data) {
    const char *position = data;
    FOR_EACH(request, batch) {
        checksum_blocks(position, request->length, checksums + request->offset / BLOCK);
        position += request->length;
    }
    if (is_large_write(batch)) write_data(synced_data_file, batch, data);
    int size = BLOCK + (is_large_write(batch) ? 0 : batch->size);
    memcpy(data - BLOCK, batch->requests, batch->count * sizeof(Request));
    if (log_end + size > LOG_SIZE) log_end = 0;
    check(pwrite(log_file, data - BLOCK, size, log_end) == size, "write the log");
    log_end += size;
}

static void apply(const Batch *batch, const char *data) {
    if (!is_large_write(batch)) write_data(data_file, batch, data);
}

/* Read and verify the data of a batch of reads, and set its size. */
static void read_data(Batch *batch, char *data) {
    FOR_EACH(request, batch) {
        uint32_t actual[MIB / BLOCK];
        const uint32_t *expected = checksums + request->offset / BLOCK;
        check(pread(data_file, data, request->length, request->offset) == request->length, "read the data file");
        checksum_blocks(data, request->length, actual);
        /* A block that was never written has the checksum 0. */
        for (uint32_t i = 0; i < request->length / BLOCK; i++)
            check(!expected[i] || expected[i] == actual[i], "verify a block");
        data += request->length;
        batch->size += request->length;
    }
}

static void run_follower(int descriptor) {
    SSL *leader = secure(descriptor, true);
    char *data = new_buffer();
    Batch batch;
    open_replica();
    for (uint64_t stored = 1;; stored++) {
        receive_batch(leader, &batch, data);
        store(&batch, data);
        send_bytes(leader, &stored, sizeof stored);
        apply(&batch, data);
    }
}

static void run_leader(const int *descriptors) {
    enum { FRONTEND, FIRST_FOLLOWER, PEERS = 3 };
    static Batch unanswered[MAX_UNANSWERED];
    SSL *peers[PEERS];
    struct pollfd inputs[PEERS];
    char *data = new_buffer();
    uint64_t stored = 0, answered = 0;
    open_replica();
    for (int i = 0; i < PEERS; i++) {
        peers[i] = secure(descriptors[i], i == FRONTEND);
        inputs[i] = (struct pollfd){.fd = descriptors[i], .events = POLLIN};
    }
    for (;;) {
        wait_for_input(inputs, peers, PEERS);
        for (int i = FIRST_FOLLOWER; i < PEERS; i++) {
            uint64_t copied = 0;
            if (inputs[i].revents) receive_bytes(peers[i], &copied, sizeof copied);
            for (; answered < copied; answered++)
                send_batch(peers[FRONTEND], &unanswered[answered % MAX_UNANSWERED], data);
        }
        if (!inputs[FRONTEND].revents) continue;
        Batch *batch = &unanswered[stored % MAX_UNANSWERED];
        receive_batch(peers[FRONTEND], batch, data);
        if (!batch->size) {
            read_data(batch, data);
            send_batch(peers[FRONTEND], batch, data);
            continue;
        }
        for (int i = FIRST_FOLLOWER; i < PEERS; i++) send_batch(peers[i], batch, data);
        store(batch, data);
        apply(batch, data);
        batch->size = 0; /* The answer to a write has no data. */
        stored++;
    }
}

/* The frontend */

typedef struct {
    int fuse, in_flight;
    SSL *leader;
    Batch batch;
    char *outgoing, *incoming;
} Frontend;

static void reply(int fuse, uint64_t id, int error, void *body, size_t size) {
    struct fuse_out_header header = {.len = sizeof header + size, .error = -error, .unique = id};
    struct iovec parts[] = {{&header, sizeof header}, {body, size}};
    check(writev(fuse, parts, 2) >= 0 || errno == ENOENT, "answer the kernel");
}

static void answer(Frontend *self) {
    Batch batch;
    char *data = self->incoming;
    receive_batch(self->leader, &batch, data);
    self->in_flight--;
    FOR_EACH(request, &batch) {
        if (request->is_write) {
            struct fuse_write_out written = {.size = request->length};
            reply(self->fuse, request->id, 0, &written, sizeof written);
        } else {
            reply(self->fuse, request->id, 0, data, request->length);
            data += request->length;
        }
    }
}

static void send_collected(Frontend *self) {
    send_batch(self->leader, &self->batch, self->outgoing);
    self->batch.count = self->batch.size = 0;
    self->in_flight++;
}

/* Add the kernel's requests to the batch, until there are no more or a full batch has been sent. */
static void collect(Frontend *self) {
    Batch *batch = &self->batch;
    for (;;) {
        struct {
            struct fuse_in_header header;
            struct fuse_write_in io; /* A read has the same layout. */
        } in;
        struct iovec parts[] = {{&in, sizeof in}, {self->outgoing + batch->size, MIB + BLOCK}};
        if (readv(self->fuse, parts, 2) < 0) {
            if (errno == EAGAIN) return;
            _exit(0); /* The device has been detached. */
        }
        bool is_write = in.header.opcode == FUSE_WRITE;
        if (!is_write && in.header.opcode != FUSE_READ) {
            reply(self->fuse, in.header.unique, ENOSYS, NULL, 0);
            continue;
        }
        if (batch->count && is_write != (batch->size > 0)) send_collected(self);
        batch->requests[batch->count++] = (Request){in.header.unique, in.io.offset, in.io.size, is_write};
        if (is_write) batch->size += in.io.size;
        if (batch->count == MAX_BATCH_REQUESTS || batch->size >= FULL_BATCH_BYTES) {
            send_collected(self);
            return;
        }
    }
}

static void run_frontend(int fuse, int descriptor) {
    enum { KERNEL, LEADER };
    Frontend self = {.fuse = fuse, .leader = secure(descriptor, false)};
    self.outgoing = new_buffer();
    self.incoming = new_buffer();
    SSL *peers[] = {NULL, self.leader};
    struct pollfd inputs[] = {{.fd = fuse, .events = POLLIN}, {.fd = descriptor, .events = POLLIN}};
    for (;;) {
        wait_for_input(inputs, peers, 2);
        if (inputs[LEADER].revents) answer(&self);
        if (inputs[KERNEL].revents || self.batch.count) collect(&self);
        /* Like Curve, collect small writes while a batch is in flight. */
        if (self.batch.count && !(self.batch.size && self.in_flight)) send_collected(&self);
    }
}

int main(int count, char **arguments) {
    int descriptors[3] = {0};
    role = arguments[1];
    directory = arguments[2];
    for (int i = 0; i < 3 && i + 3 < count; i++) descriptors[i] = atoi(arguments[i + 3]);
    if (!strcmp(role, "frontend"))
        run_frontend(descriptors[0], descriptors[1]);
    else if (!strcmp(role, "leader"))
        run_leader(descriptors);
    else
        run_follower(descriptors[0]);
}
