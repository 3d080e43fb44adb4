// A lower bound for the CPU time of an upload: receives 256 MiB over loopback, hashes it with
// OpenSSL, writes it and flushes it. It speaks no HTTP and has one thread.
//
//   cc -O2 bound.c -o bound -l:libcrypto.so.3
//   OPENSSL_ia32cap=:~0x20000000 ./bound FILE cached|direct [KIB_PER_WRITE]
//
// The variable turns off the SHA instructions. FILE must not exist, and is not removed.

#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

// Declared here, so that OpenSSL's headers need not be installed.
int SHA256_Init(void *context);
int SHA256_Update(void *context, const void *bytes, size_t count);

enum { BLOB_BYTES = 256 << 20, BUFFER_BYTES = 1 << 20 };

static _Alignas(4096) char buffer[BUFFER_BYTES];

static long checked(long result, const char *step) {
    if (result < 0) err(1, "failed to %s", step);
    return result;
}

static double cpu_seconds(void) {
    struct timespec time;
    clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

// Returns a socket on which a child process sends the blob.
static int incoming(void) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    socklen_t length = sizeof address;
    int listener = checked(socket(AF_INET, SOCK_STREAM, 0), "create a socket");
    checked(bind(listener, (struct sockaddr *)&address, length), "bind");
    checked(listen(listener, 1), "listen");
    checked(getsockname(listener, (struct sockaddr *)&address, &length), "get the port");
    if (checked(fork(), "fork") > 0) return checked(accept(listener, NULL, NULL), "accept");
    int client = checked(socket(AF_INET, SOCK_STREAM, 0), "create a socket");
    checked(connect(client, (struct sockaddr *)&address, length), "connect");
    memset(buffer, 7, sizeof buffer);
    for (long sent = 0; sent < BLOB_BYTES;) sent += checked(write(client, buffer, sizeof buffer), "send");
    _exit(0);
}

int main(int count, char **args) {
    long step = count > 3 ? atol(args[3]) << 10 : 512 << 10;
    if (count < 3 || step <= 0 || step > BUFFER_BYTES) errx(2, "usage: bound FILE cached|direct [KIB_PER_WRITE]");
    int flags = O_WRONLY | O_CREAT | O_EXCL | (strcmp(args[2], "direct") == 0 ? O_DIRECT : 0);
    int file = checked(open(args[1], flags, 0600), "create the file"), stream = incoming();
    long context[32];
    SHA256_Init(context);
    double start = cpu_seconds(), hashing = 0;
    checked(fallocate(file, FALLOC_FL_KEEP_SIZE, 0, BLOB_BYTES), "allocate the file");
    for (long done = 0; done < BLOB_BYTES; done += BUFFER_BYTES) {
        if (recv(stream, buffer, BUFFER_BYTES, MSG_WAITALL) != BUFFER_BYTES) errx(1, "failed to receive");
        double before = cpu_seconds();
        SHA256_Update(context, buffer, BUFFER_BYTES);
        hashing += cpu_seconds() - before;
        for (long at = 0; at < BUFFER_BYTES;) {
            long left = BUFFER_BYTES - at;
            at += checked(write(file, buffer + at, left < step ? left : step), "write");
        }
    }
    checked(fsync(file), "flush");
    double gigabytes = BLOB_BYTES / 1e9;
    printf("%s: %.2f s per GB, hashing %.2f\n", args[2], (cpu_seconds() - start) / gigabytes, hashing / gigabytes);
    return 0;
}
