//! The freestanding implementation of the program, which uses no library.
//!
//! **Rationale.** Each first page fault of a new process costs about 10 µs on a virtual machine.
//! Loading and initializing libc touches fifty pages and Rust's allocator sixty more, all for three
//! system calls. This version is a static binary without relocations, and the kernel jumps directly
//! to [`_start`]. It touches 5 pages and takes 0.17 ms from spawn to reaping instead of 0.77 ms.
//!
//! **Invariants.** This code must not allocate, panic, use thread-local variables or call into the
//! standard library, because none of them is initialized. The build script makes the linker use
//! this entry point and sets `freestanding` on the supported target, x86-64 Linux.
#![allow(unsafe_code, reason = "this program makes raw system calls")]

use std::arch::{asm, naked_asm};
use std::ffi::c_char;

use crate::steps::{self, LOCK_DEFAULT, LOCK_VARIABLE, STATUS_NO_RANDOMNESS, WAIT_SECONDS};

/// The process entry point. The kernel has placed on the stack: the argument count, the arguments,
/// a null pointer, the environment and a null pointer (System V ABI, AMD64 supplement, 3.4.1).
#[unsafe(naked)]
#[unsafe(no_mangle)]
unsafe extern "C" fn _start() -> ! {
    // Clear the frame pointer to mark the outermost frame, and align the stack for the call.
    naked_asm!("xor ebp, ebp", "mov rdi, rsp", "and rsp, -16", "call {}", "ud2", sym rust_start)
}

/// # Safety
/// `stack` must point to the initial process stack set up by the kernel.
unsafe extern "C" fn rust_start(stack: *const usize) -> ! {
    // SAFETY: the kernel lays out the stack this way, and it remains valid until the process exits.
    let lock = unsafe {
        let count = *stack;
        let arguments = stack.add(1).cast::<*const c_char>();
        match count {
            0 | 1 => find_lock_variable(arguments.add(count + 1)),
            _ => Some(*arguments.add(1)),
        }
    };
    let lock = lock.unwrap_or(LOCK_DEFAULT.as_ptr());
    steps::wait_for_lock_file(|| exists(lock), pause);
    exit(steps::sample_status(random_word).unwrap_or(STATUS_NO_RANDOMNESS))
}

/// Returns the value of [`LOCK_VARIABLE`].
///
/// # Safety
/// `environment` must be a null-terminated array of pointers to C strings.
unsafe fn find_lock_variable(mut environment: *const *const c_char) -> Option<*const c_char> {
    // SAFETY: only entries before the null pointer are dereferenced.
    unsafe {
        while !(*environment).is_null() {
            if let Some(value) = value_of(*environment) {
                return Some(value);
            }
            environment = environment.add(1);
        }
    }
    None
}

/// Returns the value in `NAME=value` if the name is [`LOCK_VARIABLE`].
///
/// # Safety
/// `entry` must be a C string.
unsafe fn value_of(mut entry: *const c_char) -> Option<*const c_char> {
    // SAFETY: the name contains no NUL byte, so the loop stops at the string's terminator at the
    // latest.
    unsafe {
        for byte in LOCK_VARIABLE.bytes() {
            if *entry != byte.cast_signed() {
                return None;
            }
            entry = entry.add(1);
        }
        (*entry == b'='.cast_signed()).then(|| entry.add(1))
    }
}

fn exists(path: *const c_char) -> bool {
    // SAFETY: the path is a C string.
    unsafe { syscall(libc::SYS_access, path.addr(), libc::F_OK.cast_unsigned() as usize, 0) == 0 }
}

fn pause() {
    // Seconds and nanoseconds.
    let time = [WAIT_SECONDS, 0];
    // SAFETY: a `timespec` consists of two 64-bit integers, and the pointer for the remaining time
    // may be null.
    unsafe { syscall(libc::SYS_nanosleep, time.as_ptr().addr(), 0, 0) };
}

/// Returns a random word from the kernel.
fn random_word() -> Option<u32> {
    let mut word = 0_u32;
    // SAFETY: the kernel writes only within `word`.
    let written =
        unsafe { syscall(libc::SYS_getrandom, (&raw mut word).addr(), size_of::<u32>(), 0) };
    usize::try_from(written).is_ok_and(|bytes| bytes == size_of::<u32>()).then_some(word)
}

fn exit(status: u8) -> ! {
    loop {
        // SAFETY: this terminates the process.
        unsafe { syscall(libc::SYS_exit_group, status.into(), 0, 0) };
    }
}

/// Makes a system call and returns its result, which is negative on error.
///
/// # Safety
/// The arguments must be valid for the system call `number`.
unsafe fn syscall(number: libc::c_long, first: usize, second: usize, third: usize) -> libc::c_long {
    let result: libc::c_long;
    // SAFETY: the registers follow the syscall ABI, and rcx and r11 are declared as clobbered.
    unsafe {
        asm!(
            "syscall",
            inlateout("rax") number => result,
            in("rdi") first,
            in("rsi") second,
            in("rdx") third,
            lateout("rcx") _,
            lateout("r11") _,
            options(nostack),
        );
    }
    result
}
