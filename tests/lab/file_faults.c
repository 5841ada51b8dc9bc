// Injects file errors into a process on 64-bit Linux with glibc.
//
//   cc -shared -fPIC -o file_faults.so tests/lab/file_faults.c -ldl
//   FAULT_DIR=/abs/dir FAULT_FILE=/abs/fault LD_PRELOAD=$PWD/file_faults.so neuroshard ...
//
// While FAULT_FILE exists, calls on paths and descriptors in FAULT_DIR fail with the errno number in
// that file. ENOSPC and EDQUOT only fail what needs space. A function name after the number, as in
// "5 fdatasync", restricts the fault to that function. FAULT_DIR must not contain symbolic links.
// Page faults and raw system calls are not affected.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <linux/fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>

long syscall(long number, ...);
int dirfd(void *stream);

// Writes the absolute form of `path`, which is relative to `fd` or empty, to `out`.
static void resolve(int fd, const char *path, char out[PATH_MAX]) {
  char link[64] = "/proc/self/cwd";
  long length = 0;
  if (fd != AT_FDCWD) snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  if (path[0] != '/') length = syscall(SYS_readlinkat, AT_FDCWD, link, out, PATH_MAX - 1);
  if (length < 0) length = 0;
  while (strncmp(path, "./", 2) == 0) path += 2;
  snprintf(out + length, PATH_MAX - length, "%s%s", length && path[0] ? "/" : "", path);
}

// The errno with which this call fails, or 0.
static int fault(const char *function, int fd, const char *path, int needs_space) {
  const char *dir = getenv("FAULT_DIR");
  const char *file = getenv("FAULT_FILE");
  if (!dir || !file || !path) return 0;
  long handle = syscall(SYS_openat, AT_FDCWD, file, O_RDONLY | O_CLOEXEC);
  if (handle < 0) return 0;
  char text[64] = "";
  syscall(SYS_read, handle, text, sizeof text - 1);
  syscall(SYS_close, handle);

  int number = 0;
  char only[32];
  if (sscanf(text, "%d %31s", &number, only) == 2 && strcmp(only, function) != 0) return 0;
  if ((number == ENOSPC || number == EDQUOT) && !needs_space) return 0;

  char root[PATH_MAX], target[PATH_MAX];
  resolve(AT_FDCWD, dir, root);
  resolve(fd, path, target);
  size_t length = strlen(root);
  while (length && root[length - 1] == '/') length--;
  int is_inside = strncmp(root, target, length) == 0 && (!target[length] || target[length] == '/');
  return is_inside ? number : 0;
}

// Defines `name`, which returns `failure` during a fault. All these functions take at most six
// integers or pointers, `a` to `f`, which are passed in registers.
#define WRAP(name, failure, fd, path, needs_space)                       \
  long wrap_##name(long, long, long, long, long, long) __asm__(#name);   \
  long wrap_##name(long a, long b, long c, long d, long e, long f) {     \
    static long (*next)(long, long, long, long, long, long);             \
    int previous = errno;                                                \
    int number = fault(#name, fd, (const char *)(path), needs_space);    \
    if (!next) next = dlsym(RTLD_NEXT, #name);                           \
    errno = number ? number : previous;                                  \
    return number ? failure : next(a, b, c, d, e, f);                    \
  }

WRAP(open, -1, AT_FDCWD, a, b & O_CREAT)
WRAP(open64, -1, AT_FDCWD, a, b & O_CREAT)
WRAP(openat, -1, a, b, c & O_CREAT)
WRAP(openat64, -1, a, b, c & O_CREAT)
WRAP(stat64, -1, AT_FDCWD, a, 0)
WRAP(lstat64, -1, AT_FDCWD, a, 0)
WRAP(rename, -1, AT_FDCWD, a, 0)
WRAP(unlink, -1, AT_FDCWD, a, 0)
WRAP(rmdir, -1, AT_FDCWD, a, 0)
WRAP(chmod, -1, AT_FDCWD, a, 0)
WRAP(mkdir, -1, AT_FDCWD, a, 1)
WRAP(statx, -1, a, b, 0)
WRAP(fstatat64, -1, a, b, 0)
WRAP(unlinkat, -1, a, b, 0)
WRAP(linkat, -1, c, d, 1)
WRAP(read, -1, a, "", 0)
WRAP(readv, -1, a, "", 0)
WRAP(pread64, -1, a, "", 0)
WRAP(fstat64, -1, a, "", 0)
WRAP(write, -1, a, "", 1)
WRAP(writev, -1, a, "", 1)
WRAP(pwrite64, -1, a, "", 1)
WRAP(ftruncate64, -1, a, "", 1)
WRAP(fsync, -1, a, "", 1)
WRAP(fdatasync, -1, a, "", 1)
WRAP(sendfile64, -1, a, "", 1)
WRAP(copy_file_range, -1, c, "", 1)
WRAP(opendir, 0, AT_FDCWD, a, 0)
WRAP(readdir64, 0, dirfd((void *)a), "", 0)
