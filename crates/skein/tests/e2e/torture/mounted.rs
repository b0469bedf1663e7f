//! Mounts a [`Disk`] with FUSE for a real process, so that a test can simulate power failures and
//! read-only remounts.

use crate::support::within;
use crate::torture::disk::{Disk, Ino, ROOT};
use crate::torture::rng::Rng;
use fuser::{
    BackgroundSession, Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr,
    WriteFlags,
};
use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};

/// Nothing else changes the file system, so the kernel may cache its state.
const TTL: Duration = Duration::from_secs(3600);

/// The reported number of free blocks.
const BLOCKS: u64 = 1 << 20;
const BLOCK: u32 = 4096;

/// A disk and its mount point. Unmounted when dropped.
pub struct Mounted {
    drive: Drive,
    session: Option<BackgroundSession>,
    root: tempfile::TempDir,
}

#[derive(Clone)]
struct Drive {
    disk: Arc<Mutex<Disk>>,
    read_only: Arc<AtomicBool>,
}

impl Mounted {
    /// Mounts an empty disk, or returns an error explaining why it cannot be mounted.
    pub fn new() -> io::Result<Mounted> {
        let drive = Drive { disk: Arc::new(Mutex::new(Disk::new())), read_only: Arc::default() };
        let root = tempfile::tempdir()?;
        let session = Some(mount(&drive, root.path())?);
        Ok(Mounted { drive, session, root })
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        self.root.path()
    }

    /// Simulates a power failure. No process may be using the disk. Returns the number of lost
    /// changes; see [`Disk::lose_power`].
    pub fn lose_power(&mut self, rng: &mut Rng) -> u64 {
        // Unmounting also drops the kernel's cache.
        if let Err(error) = self.session.take().unwrap().umount_and_join() {
            // The kernel may keep a process's files open briefly after it exits.
            assert_eq!(error.kind(), io::ErrorKind::ResourceBusy);
            within(|| {
                Command::new("umount").arg(self.path()).output().unwrap();
                let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
                (!mounts.contains(self.path().to_str().unwrap())).then_some(())
            });
        }
        let lost = self.drive.disk().lose_power(rng);
        self.session = Some(mount(&self.drive, self.root.path()).unwrap());
        lost
    }

    /// Enables or disables read-only mode. While it is enabled, all modifications fail, as if the
    /// kernel had remounted the file system read-only after an error.
    pub fn set_read_only(&self, on: bool) {
        self.drive.read_only.store(on, Ordering::SeqCst);
    }
}

fn mount(drive: &Drive, at: &Path) -> io::Result<BackgroundSession> {
    fuser::spawn_mount(drive.clone(), at, &Config::default())
}

impl Drive {
    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().unwrap()
    }

    fn writable(&self) -> Result<MutexGuard<'_, Disk>, Errno> {
        if self.read_only.load(Ordering::SeqCst) { Err(Errno::EROFS) } else { Ok(self.disk()) }
    }
}

fn attributes(disk: &Disk, ino: Ino) -> Result<FileAttr, Errno> {
    let (kind, perm, size) = match disk.read(ino) {
        Some(bytes) => (FileType::RegularFile, 0o600, bytes.len() as u64),
        None if disk.names(ino).is_some() => (FileType::Directory, 0o700, 0),
        None => return Err(Errno::ENOENT),
    };
    Ok(FileAttr {
        ino: INodeNo(ino),
        size,
        blocks: size.div_ceil(512),
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind,
        perm,
        nlink: 1,
        uid: rustix::process::getuid().as_raw(),
        gid: rustix::process::getgid().as_raw(),
        rdev: 0,
        blksize: BLOCK,
        flags: 0,
    })
}

fn created(drive: &Drive, dir: INodeNo, name: &OsStr, is_dir: bool) -> Result<FileAttr, Errno> {
    let mut disk = drive.writable()?;
    let ino = disk.create(dir.0, name, is_dir);
    attributes(&disk, ino)
}

fn removed(drive: &Drive, dir: INodeNo, name: &OsStr) -> Result<(), Errno> {
    let mut disk = drive.writable()?;
    let ino = disk.find(dir.0, name).ok_or(Errno::ENOENT)?;
    if disk.names(ino).is_some_and(|names| !names.is_empty()) {
        return Err(Errno::ENOTEMPTY);
    }
    disk.remove(dir.0, name);
    Ok(())
}

fn answer(reply: ReplyEmpty, done: Result<(), Errno>) {
    match done {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

fn answer_entry(reply: ReplyEntry, found: Result<FileAttr, Errno>) {
    match found {
        Ok(found) => reply.entry(&TTL, &found, Generation(0)),
        Err(error) => reply.error(error),
    }
}

fn answer_attributes(reply: ReplyAttr, found: Result<FileAttr, Errno>) {
    match found {
        Ok(found) => reply.attr(&TTL, &found),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for Drive {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let disk = self.disk();
        let found = disk.find(parent.0, name).ok_or(Errno::ENOENT);
        answer_entry(reply, found.and_then(|ino| attributes(&disk, ino)));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        answer_attributes(reply, attributes(&self.disk(), ino.0));
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let done = self.writable().and_then(|mut disk| {
            if let Some(size) = changes.size {
                disk.resize(ino.0, size as usize);
            }
            attributes(&disk, ino.0)
        });
        answer_attributes(reply, done);
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        answer_entry(reply, created(self, parent, name, true));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer(reply, removed(self, parent, name));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer(reply, removed(self, parent, name));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let done = self.writable().and_then(|mut disk| {
            // Only a plain rename is supported.
            if !flags.is_empty() {
                return Err(Errno::EINVAL);
            }
            disk.rename((parent.0, name), (newparent.0, newname));
            Ok(())
        });
        answer(reply, done);
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        match created(self, parent, name, false) {
            Ok(found) => {
                reply.created(&TTL, &found, Generation(0), FileHandle(0), FopenFlags::empty());
            }
            Err(error) => reply.error(error),
        }
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let disk = self.disk();
        let Some(bytes) = disk.read(ino.0) else { return reply.error(Errno::EISDIR) };
        let from = (offset as usize).min(bytes.len());
        reply.data(&bytes[from..(from + size as usize).min(bytes.len())]);
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.writable() {
            Ok(mut disk) => {
                disk.write(ino.0, offset as usize, data);
                reply.written(data.len() as u32);
            }
            Err(error) => reply.error(error),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        answer(reply, self.writable().map(|mut disk| disk.sync(ino.0)));
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        answer(reply, self.writable().map(|mut disk| disk.sync_names()));
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let done = self.writable().and_then(|mut disk| {
            // Only extending the file is supported.
            if !mode.is_empty() {
                return Err(Errno::EOPNOTSUPP);
            }
            let len = disk.read(ino.0).ok_or(Errno::EISDIR)?.len();
            disk.resize(ino.0, len.max((offset + length) as usize));
            Ok(())
        });
        answer(reply, done);
    }

    fn readdir(&self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let disk = self.disk();
        let Some(names) = disk.names(ino.0) else { return reply.error(Errno::ENOTDIR) };
        // Sort by inode number, so that deleting entries during a directory listing does not skip
        // any.
        let mut left: Vec<_> = names.iter().filter(|(_, ino)| offset < **ino).collect();
        left.sort_by_key(|(_, ino)| **ino);
        for (name, ino) in left {
            let kind = if disk.names(*ino).is_some() { FileType::Directory } else { FileType::RegularFile };
            if reply.add(INodeNo(*ino), *ino, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        reply.statfs(BLOCKS, BLOCKS, BLOCKS, BLOCKS, BLOCKS, BLOCK, 255, BLOCK);
    }
}

const _: () = assert!(ROOT == INodeNo::ROOT.0);
