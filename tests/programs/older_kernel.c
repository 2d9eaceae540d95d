// A library that hides from its program what Linux has gained since 6.MINOR. See tests/older.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <stdio.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/utsname.h>

// The functions take up to seven words, and further ones do them no harm. The label keeps them apart from the headers' declarations.
#define INSTEAD_OF(name)                                                \
    static long (*real_##name)(long, ...);                              \
    __attribute__((constructor(101))) static void find_##name(void) {   \
        real_##name = dlsym(RTLD_NEXT, #name);                          \
    }                                                                   \
    long our_##name(long, long, long, long, long, long, long) __asm__(#name); \
    long our_##name(long a, long b, long c, long d, long e, long f, long g)
// The constructors of other libraries may come first.
#define REAL(name) (real_##name ?: (find_##name(), real_##name))(a, b, c, d, e, f, g)
#define REFUSE_BEFORE(minor, condition, error) \
    if (MINOR < minor && (condition)) return errno = error, -1

INSTEAD_OF(uname) {
    long result = REAL(uname);
    sprintf(((struct utsname *)a)->release, "6.%d.0-pretended", MINOR);
    return result;
}

INSTEAD_OF(syscall) {
    REFUSE_BEFORE(9, a == SYS_pidfd_open && c & O_EXCL, EINVAL); // PIDFD_THREAD
    if (MINOR < 8 && a == SYS_statx) e &= ~0x4000;               // STATX_MNT_ID_UNIQUE
    return REAL(syscall);
}

INSTEAD_OF(statx) {
    if (MINOR < 8) d &= ~0x4000;
    return REAL(statx);
}

INSTEAD_OF(ioctl) {
    REFUSE_BEFORE(6, (b & 0xffff) == 0x2104, EINVAL);  // SECCOMP_IOCTL_NOTIF_SET_FLAGS
    REFUSE_BEFORE(13, (b & 0xffff) == 0xff0b, ENOTTY); // PIDFD_GET_INFO
    return REAL(ioctl);
}

INSTEAD_OF(ptrace) {
    REFUSE_BEFORE(4, (int)a == 0x4211, EIO); // PTRACE_GET_SYSCALL_USER_DISPATCH_CONFIG
    return REAL(ptrace);
}

INSTEAD_OF(setsockopt) {
    REFUSE_BEFORE(15, (int)b == 6 && (int)c == 44, ENOPROTOOPT); // TCP_RTO_MAX_MS
    return REAL(setsockopt);
}

static struct stat status_of(int fd) {
    struct stat status = {0};
    fstat(fd, &status);
    return status;
}

INSTEAD_OF(preadv2) {
    REFUSE_BEFORE(4, e & 8 && S_ISFIFO(status_of(a).st_mode), EOPNOTSUPP); // RWF_NOWAIT
    return REAL(preadv2);
}

INSTEAD_OF(pwritev2) {
    REFUSE_BEFORE(4, e & 8 && S_ISFIFO(status_of(a).st_mode), EOPNOTSUPP);
    REFUSE_BEFORE(9, e & 0x20, EOPNOTSUPP); // RWF_NOAPPEND
    return REAL(pwritev2);
}

// The kernel does without each feature of FUSE that the server does not ask for, or answers with ENOSYS.
INSTEAD_OF(read) {
    enum { STATX = 52, COPY_FILE_RANGE_64 = 53 };
    extern long write(int, const void *, size_t);
    for (struct fuse_in_header *request = (void *)b;;) {
        long length = REAL(read);
        if (length < (long)sizeof *request || request->len != length) return length;
        int is_newer = (MINOR < 6 && request->opcode == STATX) || (MINOR < 18 && request->opcode == COPY_FILE_RANGE_64);
        if (!(is_newer || request->opcode == FUSE_INIT) || status_of(a).st_rdev != makedev(10, 229)) return length;
        if (is_newer) {
            struct fuse_out_header refusal = {sizeof refusal, -ENOSYS, request->unique};
            write(a, &refusal, sizeof refusal);
            continue;
        }
        struct fuse_init_in *init = (void *)(request + 1);
        init->minor = 37 + (MINOR >= 2) + (MINOR >= 6) + (MINOR >= 9) + (MINOR >= 12);
        if (MINOR < 6) init->flags2 &= ~(1 << 4); // FUSE_DIRECT_IO_ALLOW_MMAP
        if (MINOR < 9) init->flags2 &= ~(1 << 5); // FUSE_PASSTHROUGH
        return length;
    }
}
