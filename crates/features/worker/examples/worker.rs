//! A standalone worker, used by this crate's tests.
//!
//! When run with the `escape` argument, it enters the sandbox, attempts to escape, and prints the
//! resulting errors.

use std::process::ExitCode;

// The sandbox must work with the production allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    #[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
    if std::env::args().nth(1).is_some_and(|it| it == "escape") {
        return escape();
    }
    skein_worker::run()
}

#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
fn escape() -> ExitCode {
    use std::io::Read;
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    let parent = rustix::process::getppid().expect("a test starts this process");
    let mut inherited = std::fs::File::open("/dev/zero").expect("Linux has /dev/zero");
    skein_worker::enter_sandbox().expect("the kernel has seccomp");
    let attempts = [
        ("open", std::fs::File::open("/dev/null").err()),
        ("read", inherited.read(&mut [0]).err()),
        ("socket", std::net::UdpSocket::bind("127.0.0.1:0").err()),
        ("unix", std::os::unix::net::UnixDatagram::unbound().err()),
        ("fork", Command::new("/bin/true").spawn().err()),
        ("thread", std::thread::Builder::new().spawn(|| {}).err()),
        ("kill", rustix::process::test_kill_process(parent).err().map(Into::into)),
        ("exec", Some(Command::new("/bin/false").exec())),
    ];
    for (name, error) in attempts {
        println!("{name} {:?}", error.and_then(|it| it.raw_os_error()));
    }
    // The sandbox also blocks `close`.
    std::mem::forget(inherited);
    ExitCode::SUCCESS
}
