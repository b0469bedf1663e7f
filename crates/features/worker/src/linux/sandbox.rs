//! A seccomp-BPF sandbox: an allowlist of system calls that confines code which escapes from an
//! engine.

use std::collections::BTreeMap;
use std::error::Error;

use rustix::process::{self, DumpableBehavior, Resource, Rlimit};
use seccompiler::SeccompCmpOp::{Eq, Lt, MaskedEq};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};

const NICE: i32 = 10;

/// System calls that are allowed with any arguments.
const HARMLESS: &[i64] = &[
    libc::SYS_brk,
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getcpu,
    libc::SYS_getpid,
    libc::SYS_getrandom,
    libc::SYS_getrusage,
    libc::SYS_gettid,
    libc::SYS_gettimeofday,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_nanosleep,
    libc::SYS_restart_syscall,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_yield,
    libc::SYS_sigaltstack,
];

/// Irreversibly confines this process to the worker sandbox. Afterwards it can compute, read stdin,
/// and write stdout and stderr. Tests use this to try forbidden system calls.
///
/// # Errors
///
/// Fails if the kernel does not support seccomp filters or rejects another setup step.
pub fn enter_sandbox() -> Result<(), Box<dyn Error>> {
    step_back()?;
    filter(None)
}

/// Lowers the worker's priority, so that the server takes precedence when CPU or memory is scarce.
/// Threads started later inherit the lower priority.
pub fn step_back() -> Result<(), Box<dyn Error>> {
    if process::getpriority_process(None)? < NICE {
        process::setpriority_process(None, NICE)?;
    }
    // Ignore errors, because `/proc` is missing or read-only in some containers. A failure here
    // does not give the app any privileges.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    process::setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?;
    process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(())
}

/// Makes all unneeded system calls fail with `EPERM`, in all threads. `pread` remains allowed on
/// the file descriptor `readable`.
pub fn filter(readable: Option<i32>) -> Result<(), Box<dyn Error>> {
    let argument = |at: u8, test: SeccompCmpOp, value: i32| {
        SeccompCondition::new(at, SeccompCmpArgLen::Dword, test, value as u64)
    };
    let only = |at, test, value| SeccompRule::new(vec![argument(at, test, value)?]);
    let no_code = argument(2, MaskedEq(libc::PROT_EXEC as u64), 0)?;
    let no_file = argument(3, MaskedEq(libc::MAP_ANONYMOUS as u64), libc::MAP_ANONYMOUS)?;

    let mut rules: BTreeMap<_, _> = HARMLESS.iter().map(|call| (*call, Vec::new())).collect();
    rules.extend([
        (libc::SYS_read, vec![only(0, Eq, 0)?]),
        (libc::SYS_write, vec![only(0, Eq, 1)?, only(0, Eq, 2)?]),
        (libc::SYS_mmap, vec![SeccompRule::new(vec![no_code.clone(), no_file])?]),
        (libc::SYS_mprotect, vec![SeccompRule::new(vec![no_code])?]),
        // Block `MADV_HWPOISON` and higher advice values, which let root take physical pages out of
        // service.
        (libc::SYS_madvise, vec![only(2, Lt, libc::MADV_HWPOISON)?]),
        // `abort` sends a signal to its own process.
        (libc::SYS_tgkill, vec![only(0, Eq, process::getpid().as_raw_nonzero().get())?]),
    ]);
    if let Some(file) = readable {
        rules.insert(libc::SYS_pread64, vec![only(0, Eq, file)?]);
    }
    let refuse = SeccompAction::Errno(libc::EPERM as u32);
    let filter = SeccompFilter::new(rules, refuse, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?;
    rustix::thread::set_no_new_privs(true)?;
    seccompiler::apply_filter_all_threads(&BpfProgram::try_from(filter)?)?;
    Ok(())
}
