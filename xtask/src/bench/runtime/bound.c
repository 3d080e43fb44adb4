// A lower bound for any OCI runtime: only the kernel work that the benchmark's bundle requires.
//
// Usage: bound --root DIR (run|create --bundle DIR | start | delete --force) ID
//
// The settings of `shoal-runtime spec` are compiled in. The program parses nothing, stores no
// state, does not protect its executable and trusts every path. Its eBPF device filter is the
// shortest possible one, which allows everything.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <net/if.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/un.h>
#include <sys/vfs.h>
#include <sys/wait.h>
#include <unistd.h>

#define MUST(call) ({ long result = (call); if (result < 0) perror(#call), _exit(1); result; })
#define EACH(item, ...) for (const char **item = (const char *[]){__VA_ARGS__, 0}; *item; item++)
#define EACH_HIERARCHY(name) \
    EACH(name, "", "cpuset/", "devices/", "memory/", "cpu/", "cpuacct/", "pids/", "blkio/", \
         "freezer/", "systemd/") if (v2 == !**name)
#define PLAIN (MS_NOSUID | MS_NODEV | MS_NOEXEC)

enum { CGROUP2_MAGIC = 0x63677270, PROG_LOAD = 5, PROG_ATTACH = 8, JOIN_KEYRING = 1 };

static const char *id;
static int v2;

// Returns the path of the container's cgroup, or of a file in it, until the next call.
static const char *cgroup(const char *hierarchy, const char *file) {
    static char path[512];
    stpcpy(stpcpy(stpcpy(stpcpy(path, "/sys/fs/cgroup/"), hierarchy), id), file);
    return path;
}

static int writer(const char *path) { return MUST(open(path, O_WRONLY | O_CLOEXEC)); }

static void put(int file, const char *text) { MUST(write(file, text, strlen(text))); }

static void inherit(const char *from, const char *file) {
    char text[256] = {0};
    MUST(read(MUST(open(from, O_RDONLY | O_CLOEXEC)), text, sizeof text - 1));
    put(writer(cgroup("cpuset/", file)), text);
}

// Creates the cgroup. Returns a descriptor for it on v2.
static int make_cgroup(void) {
    EACH_HIERARCHY(name) mkdir(cgroup(*name, ""), 0755);
    if (v2) {
        int directory = MUST(open(cgroup("", ""), O_RDONLY | O_CLOEXEC));
        uint64_t allow_all[] = {0x1000000b7, 0x95};
        uint64_t load[] = {15 | 2ull << 32, (uintptr_t)allow_all, (uintptr_t)""};
        uint32_t attach[] = {directory, MUST(syscall(SYS_bpf, PROG_LOAD, load, sizeof load)), 6, 2};
        MUST(syscall(SYS_bpf, PROG_ATTACH, attach, sizeof attach));
        return directory;
    }
    inherit("/sys/fs/cgroup/cpuset/cpuset.cpus", "/cpuset.cpus");
    inherit("/sys/fs/cgroup/cpuset/cpuset.mems", "/cpuset.mems");
    put(writer(cgroup("devices/", "/devices.deny")), "a");
    int allow = writer(cgroup("devices/", "/devices.allow"));
    EACH(rule, "c *:* m", "b *:* m", "c 1:3 rwm", "c 1:5 rwm", "c 1:7 rwm", "c 1:8 rwm",
         "c 1:9 rwm", "c 5:0 rwm", "c 5:2 rwm", "c 10:200 rwm", "c 136:* rwm") put(allow, *rule);
    return 0;
}

static void remove_cgroup(void) {
    EACH_HIERARCHY(name) {
        for (int left = 5000; rmdir(cgroup(*name, "")) && errno == EBUSY && left--;) usleep(1000);
    }
}

static void bind_read_only(const char *from, const char *to) {
    if (mount(from, to, 0, MS_BIND, 0)) return;
    MUST(mount(0, to, 0, MS_BIND | MS_REMOUNT | MS_RDONLY, 0));
}

static void fill_dev(void) {
    MUST(mount("tmpfs", "dev", "tmpfs", MS_NOSUID | MS_STRICTATIME, "mode=755,size=65536k"));
    EACH(path, "dev/pts", "dev/shm", "dev/mqueue") MUST(mkdir(*path, 0755));
    MUST(mount("devpts", "dev/pts", "devpts", MS_NOSUID | MS_NOEXEC, "ptmxmode=0666,gid=5"));
    MUST(mount("shm", "dev/shm", "tmpfs", PLAIN, "mode=1777,size=65536k"));
    MUST(mount("mqueue", "dev/mqueue", "mqueue", PLAIN, 0));
    const int *number = (const int[]){0x103, 0x105, 0x107, 0x108, 0x109, 0x500};
    EACH(path, "dev/null", "dev/zero", "dev/full", "dev/random", "dev/urandom", "dev/tty")
        MUST(mknod(*path, S_IFCHR | 0666, *number++));
    MUST(symlink("pts/ptmx", "dev/ptmx"));
    MUST(symlink("/proc/self/fd", "dev/fd"));
    MUST(symlink("/proc/self/fd/0", "dev/stdin"));
    MUST(symlink("/proc/self/fd/1", "dev/stdout"));
    MUST(symlink("/proc/self/fd/2", "dev/stderr"));
}

static void enter_root(const char *bundle) {
    MUST(mount(0, "/", 0, MS_REC | MS_SLAVE, 0));
    MUST(chdir(bundle));
    MUST(mount("rootfs", "rootfs", 0, MS_BIND | MS_REC, 0));
    MUST(chdir("rootfs"));
    umask(0);
    MUST(mount("proc", "proc", "proc", 0, 0));
    fill_dev();
    MUST(mount("sysfs", "sys", "sysfs", PLAIN | MS_RDONLY, 0));
    if (!v2) MUST(mount("tmpfs", "sys/fs/cgroup", "tmpfs", PLAIN, "mode=755"));
    EACH_HIERARCHY(name) {
        char inside[64];
        stpcpy(stpcpy(inside, "sys/fs/cgroup/"), *name);
        if (!v2) MUST(mkdir(inside, 0755));
        bind_read_only(cgroup(*name, ""), inside);
    }
    EACH(path, "proc/bus", "proc/fs", "proc/irq", "proc/sys", "proc/sysrq-trigger")
        bind_read_only(*path, *path);
    EACH(path, "proc/kcore", "proc/keys", "proc/latency_stats", "proc/timer_list",
         "proc/timer_stats", "proc/sched_debug") mount("dev/null", *path, 0, MS_BIND, 0);
    EACH(path, "proc/acpi", "proc/asound", "proc/scsi", "sys/firmware",
         "sys/devices/virtual/powercap") mount("tmpfs", *path, "tmpfs", MS_RDONLY, 0);
    MUST(mount(0, ".", 0, MS_BIND | MS_REMOUNT | MS_RDONLY, 0));
    MUST(syscall(SYS_pivot_root, ".", "."));
    MUST(umount2(".", MNT_DETACH));
}

static void set_up(const char *bundle) {
    struct ifreq loopback = {.ifr_name = "lo", .ifr_flags = IFF_UP};
    MUST(ioctl(socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0), SIOCSIFFLAGS, &loopback));
    EACH_HIERARCHY(name) if (!v2) put(writer(cgroup(*name, "/tasks")), "0");
    enter_root(bundle);
    MUST(sethostname("shoal", 5));
    syscall(SYS_keyctl, JOIN_KEYRING, id);
    MUST(setrlimit(RLIMIT_NOFILE, &(struct rlimit){1024, 1024}));
    // CAP_KILL, CAP_NET_BIND_SERVICE and CAP_AUDIT_WRITE.
    const uint64_t kept = 1 << 5 | 1 << 10 | 1 << 29;
    for (int bit = 0; kept >> bit & 1 || prctl(PR_CAPBSET_DROP, bit) == 0; bit++) {}
    MUST(syscall(SYS_capset, (uint32_t[]){0x20080522, 0}, (uint32_t[6]){kept, kept}));
    MUST(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
}

// Calls bind(2) or connect(2) for the abstract socket on which a created container waits.
static int start_socket(int (*call)(int, const struct sockaddr *, socklen_t)) {
    struct sockaddr_un address = {AF_UNIX};
    strncpy(address.sun_path + 1, id, sizeof address.sun_path - 2);
    int fd = MUST(socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0));
    MUST(call(fd, (struct sockaddr *)&address, sizeof address));
    return fd;
}

int main(int count, char **words) {
    if (count < 5) return 2;
    char byte;
    id = words[count - 1];
    if (!strcmp(words[3], "start")) return MUST(read(start_socket(connect), &byte, 1));
    struct statfs found;
    MUST(statfs("/sys/fs/cgroup", &found));
    v2 = found.f_type == CGROUP2_MAGIC;
    if (!strcmp(words[3], "delete")) return remove_cgroup(), 0;

    int waits = !strcmp(words[3], "create"), listener = -1, ready[2], status;
    if (waits) MUST(listen(listener = start_socket(bind), 1)), MUST(pipe2(ready, O_CLOEXEC));
    // `struct clone_args`. Bit 33 is CLONE_INTO_CGROUP.
    uint64_t kinds = CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWNET | CLONE_NEWIPC | CLONE_NEWUTS;
    uint64_t clone[] = {kinds | (uint64_t)v2 << 33, [4] = SIGCHLD, [10] = make_cgroup()};
    if (MUST(syscall(SYS_clone3, clone, sizeof clone)) == 0) {
        set_up(words[5]);
        if (waits) put(ready[1], "r"), MUST(accept4(listener, 0, 0, SOCK_CLOEXEC));
        MUST(execve("/bin/noop", (char *[]){"noop", "true", 0}, (char *[]){0}));
    }
    if (waits) return close(ready[1]), read(ready[0], &byte, 1) != 1;
    MUST(wait(&status));
    remove_cgroup();
    return status != 0;
}
