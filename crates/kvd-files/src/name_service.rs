//! Keeps a statically linked glibc from loading Name Service Switch (NSS) modules.
//!
//! Even a static glibc loads the modules that /etc/nsswitch.conf lists, such as `myhostname` or `systemd`, as shared
//! libraries. They bring in the system's glibc, and the process can crash if that is a different version.

/// Makes a static glibc build look up hosts only in /etc/hosts and DNS, and users only in /etc/passwd. glibc has these
/// sources built in. Other builds still follow /etc/nsswitch.conf.
///
/// Call this function at the start of `main`, before any lookup.
pub fn use_builtin_name_services() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    {
        use std::ffi::{c_char, c_int};

        // SAFETY: The signature matches the declaration in glibc's <nss.h>.
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
        }

        // `std::env::home_dir` reads the `passwd` database if HOME is not set.
        for (database, sources) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
            // SAFETY: Both arguments are static C strings, which glibc only reads.
            let status = unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
            debug_assert_eq!(status, 0, "glibc rejected the sources of {database:?}");
        }
    }
}
