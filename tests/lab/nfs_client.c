// A FUSE file system that imitates one NFS client. Several of them pass through to one directory,
// the server's, and each has the faults that a real client has with default mount options:
//
//  * A name that was missing stays missing for 30 s, unless this client opens or changes its
//    directory.
//  * flock holds only on this client. With NFS_NO_FLOCK, it fails, as on Lustre without `flock`.
//  * While the file $NFS_PAUSE exists, calls block, as on a hard mount. Writes are buffered.
//  * There is no fallocate, and rename takes no flags.
//
//     NFS_SERVER=/absolute/dir NFS_PAUSE=/absolute/file nfs_client MOUNTPOINT

#define FUSE_USE_VERSION 31
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <fuse.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

enum { STALE_SECONDS = 30, MAX_MISSING = 4096 };

typedef struct fuse_file_info File;

// The negative dentry cache.
static struct {
  char *path;
  time_t until;
} missing[MAX_MISSING];
static pthread_mutex_t missing_lock = PTHREAD_MUTEX_INITIALIZER;

static int result(int returned) { return returned < 0 ? -errno : returned; }

// Waits until the server answers, and returns its name for `path`.
static const char *on_server(const char *path) {
  while (access(getenv("NFS_PAUSE"), F_OK) == 0) usleep(50000);
  return path[1] ? path + 1 : ".";
}

static size_t dir_length(const char *path) { return strrchr(path, '/') - path; }

// Forgets which names are missing in the directory that is the first `length` bytes of `path`.
static void revalidate(const char *path, size_t length) {
  pthread_mutex_lock(&missing_lock);
  for (int i = 0; i < MAX_MISSING; i++) {
    const char *name = missing[i].path;
    if (name && dir_length(name) == length && strncmp(name, path, length) == 0) missing[i].until = 0;
  }
  pthread_mutex_unlock(&missing_lock);
}

// The result of a call that has changed the directory of `path`.
static int changed(const char *path, int returned) {
  int code = result(returned);
  revalidate(path, dir_length(path));
  return code;
}

static int nfs_getattr(const char *path, struct stat *status, File *file) {
  if (file) return result(fstat(file->fh, status));
  const char *name = on_server(path);
  time_t now = time(NULL);
  int is_stale = 0, unused = -1;
  pthread_mutex_lock(&missing_lock);
  for (int i = 0; i < MAX_MISSING && !is_stale; i++) {
    if (missing[i].until <= now) {
      unused = i;
    } else {
      is_stale = strcmp(missing[i].path, path) == 0;
    }
  }
  int code = is_stale ? -ENOENT : result(lstat(name, status));
  if (code == -ENOENT && !is_stale && unused >= 0) {
    free(missing[unused].path);
    missing[unused].path = strdup(path);
    missing[unused].until = now + STALE_SECONDS;
  }
  pthread_mutex_unlock(&missing_lock);
  return code;
}

static int opened(int descriptor, File *file) {
  file->fh = descriptor;
  return descriptor < 0 ? descriptor : 0;
}

static int nfs_open(const char *path, File *file) {
  return opened(result(open(on_server(path), file->flags)), file);
}

static int nfs_create(const char *path, mode_t mode, File *file) {
  return opened(changed(path, open(on_server(path), file->flags, mode)), file);
}

static int nfs_opendir(const char *path, File *file) {
  revalidate(path, path[1] ? strlen(path) : 0);
  return opened(result(open(on_server(path), O_DIRECTORY)), file);
}

static int nfs_release(const char *path, File *file) { return result(close(file->fh)); }

static int nfs_read(const char *path, char *bytes, size_t length, off_t offset, File *file) {
  on_server("/");
  return result(pread(file->fh, bytes, length, offset));
}

static int nfs_write(const char *path, const char *bytes, size_t length, off_t offset, File *file) {
  return result(pwrite(file->fh, bytes, length, offset));
}

static int nfs_readdir(const char *path, void *listing, fuse_fill_dir_t add, off_t offset,
                       File *file, enum fuse_readdir_flags flags) {
  DIR *dir = fdopendir(dup(file->fh));
  if (!dir) return -errno;
  rewinddir(dir);
  for (struct dirent *entry; (entry = readdir(dir));) {
    struct stat status = {.st_ino = entry->d_ino, .st_mode = DTTOIF(entry->d_type)};
    add(listing, entry->d_name, &status, 0, 0);
  }
  return result(closedir(dir));
}

static int nfs_mkdir(const char *path, mode_t mode) {
  return changed(path, mkdir(on_server(path), mode));
}

static int nfs_rmdir(const char *path) { return changed(path, rmdir(on_server(path))); }

static int nfs_unlink(const char *path) { return changed(path, unlink(on_server(path))); }

static int nfs_rename(const char *from, const char *to, unsigned flags) {
  if (flags) return -EINVAL;
  int code = changed(to, rename(on_server(from), on_server(to)));
  revalidate(from, dir_length(from));
  return code;
}

static int nfs_link(const char *from, const char *to) {
  return changed(to, link(on_server(from), on_server(to)));
}

static int nfs_symlink(const char *target, const char *path) {
  return changed(path, symlink(target, on_server(path)));
}

static int nfs_readlink(const char *path, char *target, size_t capacity) {
  int length = result(readlink(on_server(path), target, capacity - 1));
  if (length < 0) return length;
  target[length] = 0;
  return 0;
}

static int nfs_chmod(const char *path, mode_t mode, File *file) {
  return result(file ? fchmod(file->fh, mode) : chmod(on_server(path), mode));
}

static int nfs_chown(const char *path, uid_t user, gid_t group, File *file) {
  return result(file ? fchown(file->fh, user, group) : lchown(on_server(path), user, group));
}

static int nfs_truncate(const char *path, off_t length, File *file) {
  return result(file ? ftruncate(file->fh, length) : truncate(on_server(path), length));
}

static int nfs_utimens(const char *path, const struct timespec times[2], File *file) {
  if (file) return result(futimens(file->fh, times));
  return result(utimensat(AT_FDCWD, on_server(path), times, AT_SYMLINK_NOFOLLOW));
}

static int nfs_statfs(const char *path, struct statvfs *status) {
  return result(statvfs(".", status));
}

static int refuse_flock(const char *path, File *file, int operation) { return -ENOSYS; }

static void *nfs_init(struct fuse_conn_info *connection, struct fuse_config *config) {
  config->use_ino = config->hard_remove = config->nullpath_ok = 1;
  config->entry_timeout = 1;
  config->attr_timeout = config->negative_timeout = 0;
  umask(0);
  if (chdir(getenv("NFS_SERVER")) != 0) exit(1);
  return NULL;
}

int main(int count, char **arguments) {
  if (!getenv("NFS_SERVER") || !getenv("NFS_PAUSE")) return 2;
  struct fuse_operations operations = {
      .init = nfs_init,         .getattr = nfs_getattr,    .open = nfs_open,
      .create = nfs_create,     .opendir = nfs_opendir,    .release = nfs_release,
      .read = nfs_read,         .releasedir = nfs_release, .write = nfs_write,
      .readdir = nfs_readdir,   .mkdir = nfs_mkdir,        .rmdir = nfs_rmdir,
      .unlink = nfs_unlink,     .rename = nfs_rename,      .link = nfs_link,
      .symlink = nfs_symlink,   .readlink = nfs_readlink,  .chmod = nfs_chmod,
      .chown = nfs_chown,       .truncate = nfs_truncate,  .utimens = nfs_utimens,
      .statfs = nfs_statfs,
      // Without a handler, the kernel keeps the locks of each mount to itself.
      .flock = getenv("NFS_NO_FLOCK") ? refuse_flock : NULL,
  };
  return fuse_main(count, arguments, &operations, NULL);
}
