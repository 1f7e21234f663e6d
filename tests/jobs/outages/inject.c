/* Makes file calls below one folder fail. Load it with LD_PRELOAD, and pass `arm` a `struct plan`
 * in memory that all processes of the job share. injector.py describes the fields. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

static struct plan {
    int code, countdown, is_lasting, failures, has_stepped, had_stepped, traced;
    char root[512], call[16], pattern[512], trace[1 << 22];
} *plan;

void arm(struct plan *shared) { plan = shared; }

static void trace(const char *call, const char *name) {
    char line[1100];
    int size = snprintf(line, sizeof line, "%s %.1000s\n", call, name);
    int start = __sync_fetch_and_add(&plan->traced, size);
    if (start + size < (int)sizeof plan->trace) memcpy(plan->trace + start, line, size);
}

static int is_hit(const char *call, const char *name) {
    if (plan->failures) {
        int is_full = plan->code == ENOSPC || plan->code == EDQUOT;
        return plan->is_lasting && (!is_full || strstr("create write sync resize mkdir", call));
    }
    if (strcmp(call, plan->call) || fnmatch(plan->pattern, name, 0)) return 0;
    if (__sync_sub_and_fetch(&plan->countdown, 1)) return 0;
    plan->had_stepped = plan->has_stepped;
    return 1;
}

/* The file is `name` relative to the descriptor, or the descriptor itself if `name` is NULL. */
static int fails(const char *call, int fd, const char *name) {
    char link[64] = "/proc/self/cwd", path[8200] = "";
    if (!plan) return 0;
    int before = errno;
    if (!name || name[0] != '/') {
        if (fd != AT_FDCWD) snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        if (readlink(link, path, 4096) > 0 && name) strcat(path, "/");
    }
    if (name) strncat(path, name, 4096);
    errno = before;
    size_t length = strlen(plan->root);
    if (strncmp(path, plan->root, length)) return 0;
    if (!plan->code) trace(call, path + length);
    if (!plan->code || !is_hit(call, path + length)) return 0;
    __sync_fetch_and_add(&plan->failures, 1);
    if (plan->code < 0) raise(-plan->code);
    errno = plan->code;
    return 1;
}

#define REAL(function)                 \
    static __typeof__(function) *real; \
    if (!real) real = dlsym(RTLD_NEXT, #function)
#define WRAP(call, type, failure, function, fd, name, parameters, ...) \
    type function parameters {                                         \
        REAL(function);                                                \
        return fails(call, fd, name) ? failure : real(__VA_ARGS__);    \
    }
#define ON_FD(call, type, function, ...) WRAP(call, type, -1, function, fd, NULL, __VA_ARGS__)
#define ON_NAME(call, function, ...) WRAP(call, int, -1, function, AT_FDCWD, name, __VA_ARGS__)
#define OPEN(function)                                                             \
    int function(const char *name, int flags, ...) {                               \
        REAL(function);                                                            \
        va_list rest;                                                              \
        va_start(rest, flags);                                                     \
        int mode = va_arg(rest, int);                                              \
        va_end(rest);                                                              \
        if (fails(flags & O_CREAT ? "create" : "open", AT_FDCWD, name)) return -1; \
        return real(name, flags, mode);                                            \
    }

typedef const struct iovec *vectors;
OPEN(open)
OPEN(open64)
ON_FD("read", ssize_t, read, (int fd, void *p, size_t n), fd, p, n)
ON_FD("read", ssize_t, readv, (int fd, vectors p, int n), fd, p, n)
ON_FD("read", ssize_t, pread, (int fd, void *p, size_t n, off_t at), fd, p, n, at)
ON_FD("read", ssize_t, pread64, (int fd, void *p, size_t n, off_t at), fd, p, n, at)
ON_FD("read", ssize_t, preadv, (int fd, vectors p, int n, off_t at), fd, p, n, at)
ON_FD("read", ssize_t, preadv64, (int fd, vectors p, int n, off_t at), fd, p, n, at)
ON_FD("read", ssize_t, preadv64v2, (int fd, vectors p, int n, off_t at, int f), fd, p, n, at, f)
ON_FD("write", ssize_t, write, (int fd, const void *p, size_t n), fd, p, n)
ON_FD("write", ssize_t, writev, (int fd, vectors p, int n), fd, p, n)
ON_FD("write", ssize_t, pwrite, (int fd, const void *p, size_t n, off_t at), fd, p, n, at)
ON_FD("write", ssize_t, pwrite64, (int fd, const void *p, size_t n, off_t at), fd, p, n, at)
ON_FD("sync", int, fsync, (int fd), fd)
ON_FD("sync", int, fdatasync, (int fd), fd)
ON_FD("resize", int, ftruncate64, (int fd, off_t size), fd, size)
WRAP("resize", int, errno, posix_fallocate64, fd, NULL, (int fd, off_t at, off_t n), fd, at, n)
ON_FD("stat", int, fstat, (int fd, struct stat *p), fd, p)
ON_FD("stat", int, fstat64, (int fd, struct stat64 *p), fd, p)
ON_NAME("stat", stat64, (const char *name, struct stat64 *p), name, p)
ON_NAME("stat", lstat64, (const char *name, struct stat64 *p), name, p)
ON_NAME("rename", rename, (const char *old, const char *name), old, name)
ON_NAME("link", link, (const char *old, const char *name), old, name)
ON_NAME("unlink", unlink, (const char *name), name)
ON_NAME("mkdir", mkdir, (const char *name, mode_t mode), name, mode)
WRAP("list", DIR *, NULL, opendir, AT_FDCWD, name, (const char *name), name)

/* NFS reports failed writes when their file is closed. The descriptor is released all the same. */
int close(int fd) {
    REAL(close);
    int has_failed = plan && (fcntl(fd, F_GETFL) & O_ACCMODE) && fails("close", fd, NULL);
    int result = real(fd);
    if (has_failed) errno = plan->code;
    return has_failed ? -1 : result;
}
