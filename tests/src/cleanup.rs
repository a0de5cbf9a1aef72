//! Releases sockets at the end of the test that has opened them. `cargo test` runs all tests in one process, which would
//! otherwise exceed the usual limit of 1,024 open files.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use rustix::net::{Shutdown, shutdown};

thread_local! {
    static KEPT: RefCell<Vec<Box<dyn Send>>> = RefCell::default();
}

/// Drops `value` when the current test ends. If the caller is not on the test's own thread, `value` is never dropped.
pub(crate) fn keep_until_test_ends(value: impl Send + 'static) {
    // The test runner starts a thread for each test, and names it after the test's path.
    let is_test_thread = std::thread::current().name().is_some_and(|name| name.contains("::"));
    if is_test_thread {
        KEPT.with_borrow_mut(|kept| kept.push(Box::new(value)));
    } else {
        std::mem::forget(value);
    }
}

/// Returns the connections that `listener` accepts until the current test ends.
pub(crate) fn accept_until_test_ends(listener: TcpListener) -> impl Iterator<Item = TcpStream> {
    let listener = Arc::new(listener);
    keep_until_test_ends(ShutdownGuard(listener.clone()));
    std::iter::from_fn(move || {
        loop {
            match listener.accept() {
                Ok((stream, _)) => return Some(stream),
                Err(error) if error.kind() == ErrorKind::InvalidInput => return None,
                Err(_) => {}
            }
        }
    })
}

/// Shuts a listener down when dropped, so that a waiting `accept` fails with `EINVAL`.
struct ShutdownGuard(Arc<TcpListener>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        let _ = shutdown(&*self.0, Shutdown::Read);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_stops_accepting_when_its_test_ends() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let test = std::thread::Builder::new().name("module::test".into());
        let mut connections = test.spawn(|| accept_until_test_ends(listener)).unwrap().join().unwrap();
        assert!(connections.next().is_none());
    }
}
