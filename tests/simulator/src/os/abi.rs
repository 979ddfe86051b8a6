//! Routes the system calls of this process to the simulated kernel, and switches between threads.
//!
//! A seccomp filter turns each call into a signal, whose handler performs it. Some functions of the
//! C library are also defined here, and so take precedence: those that make no system call or create
//! threads, and the most frequent ones, for speed. Written for x86-64 and glibc.

use std::{
    arch::asm,
    cell::Cell,
    ffi::{CStr, c_int, c_long, c_void},
    mem, ptr,
    sync::atomic::{AtomicBool, Ordering},
};

use corosensei::{Coroutine, CoroutineResult, Yielder, stack::DefaultStack};

use super::{Body, KERNEL, Kernel, calls, wait, with};

/// Address space per thread. Only the pages in use take memory.
const STACK_BYTES: usize = 8 << 20;
/// The part of glibc's thread descriptor that is copied, and the space for all of it.
const DESCRIPTOR_BYTES: (usize, usize) = (0x900, 0x1000);
/// CPU seconds after which the real kernel ends a run, which must be in an endless loop.
const CPU_SECONDS_MAX: u64 = 600;
const ARCH_SET_FS: usize = 0x1002;

static IS_SIMULATING: AtomicBool = AtomicBool::new(false);

thread_local! {
    static YIELDER: Cell<*const Yielder<(), ()>> = const { Cell::new(ptr::null()) };
}

/// Turns address randomization off for child processes. Libraries hash the addresses of locks.
pub(crate) fn isolate_address_space() {
    // SAFETY: takes no pointer. Where it is not allowed, traces still depend on addresses only rarely.
    unsafe { libc::personality(libc::ADDR_NO_RANDOMIZE as _) };
}

/// Runs the processes of `kernel`. Returns only if all of their threads wait forever.
pub(crate) fn run(kernel: Kernel) {
    *KERNEL.lock().expect("not poisoned") = Some(kernel);
    let locals = ThreadLocals::of_this_thread();
    trap_system_calls();
    let mut threads = Vec::new();
    while let Some(id) = with(Kernel::next_thread) {
        for body in with(|kernel| mem::take(&mut kernel.spawned)) {
            threads.push(Some((coroutine(body), locals.instantiate())));
        }
        let (thread, pointer) = threads[id].as_mut().expect("an exited thread is not runnable");
        if locals.resume(thread, *pointer) {
            with(Kernel::exit_thread);
            threads[id] = None;
        }
    }
    // Dropping a suspended coroutine would unwind it.
    mem::forget(threads);
}

fn coroutine(body: Body) -> Coroutine<(), (), ()> {
    let stack = DefaultStack::new(STACK_BYTES).expect("there is address space for a stack");
    Coroutine::with_stack(stack, move |yielder, ()| {
        YIELDER.set(yielder);
        body();
    })
}

/// Returns to the scheduler.
pub(super) fn suspend() {
    // SAFETY: the pointer is to the yielder of this coroutine, which outlives its body.
    unsafe { YIELDER.get().as_ref() }.expect("called by a simulated thread").suspend(());
}

/// The layout of thread-local storage, which lies below the thread pointer.
struct ThreadLocals {
    pointer: usize,
    /// The distance to the lowest block of any library.
    below: usize,
    /// The executable's block: its distance from the pointer, its initial data and its size.
    own: (usize, &'static [u8], usize),
    can_write_pointer: bool,
}

impl ThreadLocals {
    fn of_this_thread() -> Self {
        unsafe extern "C" fn visit(
            info: *mut libc::dl_phdr_info,
            _: usize,
            locals: *mut c_void,
        ) -> c_int {
            // SAFETY: the loader passes a valid description, and the pointer given below.
            unsafe {
                let (info, locals) = (&*info, &mut *locals.cast::<ThreadLocals>());
                let headers = std::slice::from_raw_parts(info.dlpi_phdr, info.dlpi_phnum.into());
                if let Some(header) = headers.iter().find(|it| it.p_type == libc::PT_TLS) {
                    let distance = locals.pointer - info.dlpi_tls_data as usize;
                    // The executable comes first.
                    if locals.below == 0 {
                        let image = (info.dlpi_addr + header.p_vaddr) as *const u8;
                        let image = std::slice::from_raw_parts(image, header.p_filesz as usize);
                        locals.own = (distance, image, header.p_memsz as usize);
                    }
                    locals.below = locals.below.max(distance);
                }
            }
            0
        }
        // SAFETY: `visit` receives the type that it expects.
        unsafe {
            let pointer = libc::pthread_self() as usize;
            let can_write_pointer = libc::getauxval(libc::AT_HWCAP2) & 2 != 0;
            let mut locals = Self { pointer, below: 0, own: (0, &[], 0), can_write_pointer };
            libc::dl_iterate_phdr(Some(visit), (&raw mut locals).cast());
            locals
        }
    }

    /// Returns the thread pointer of new storage, in which the executable's variables have their
    /// initial values. The C library's are copied, which is sound because only one thread runs.
    fn instantiate(&self) -> usize {
        let ((copied, reserved), (distance, image, size)) = (DESCRIPTOR_BYTES, self.own);
        let memory = vec![0_u8; self.below + 64 + reserved].leak().as_mut_ptr() as usize;
        let pointer = (memory + self.below).next_multiple_of(64);
        // SAFETY: all ranges lie within the real thread's storage, or the allocation above.
        unsafe {
            let (from, to) = (self.pointer - self.below, pointer - self.below);
            ptr::copy_nonoverlapping(from as *const u8, to as *mut u8, self.below + copied);
            let own = (pointer - distance) as *mut u8;
            own.write_bytes(0, size);
            ptr::copy_nonoverlapping(image.as_ptr(), own, image.len());
            // The descriptor points to itself in its first and third word.
            (pointer as *mut usize).write(pointer);
            (pointer as *mut usize).add(2).write(pointer);
        }
        pointer
    }

    /// Runs `thread` with its storage until it suspends. Returns whether it has ended instead.
    #[inline(never)]
    fn resume(&self, thread: &mut Coroutine<(), (), ()>, pointer: usize) -> bool {
        self.set_pointer(pointer);
        let result = thread.resume(());
        self.set_pointer(self.pointer);
        matches!(result, CoroutineResult::Return(()))
    }

    fn set_pointer(&self, pointer: usize) {
        // SAFETY: `pointer` has valid storage, and every stack always runs with the same one.
        unsafe {
            if self.can_write_pointer {
                asm!("wrfsbase {}", in(reg) pointer, options(nostack));
            } else {
                real_call(libc::SYS_arch_prctl, [ARCH_SET_FS, pointer, 0, 0, 0, 0]);
            }
        }
    }
}

/// Makes the real kernel send a signal for all calls but those for memory, output and exiting.
fn trap_system_calls() {
    extern "C" fn handle(_: c_int, _: *mut libc::siginfo_t, context: *mut c_void) {
        use libc::{REG_R8, REG_R9, REG_R10, REG_RAX, REG_RDI, REG_RDX, REG_RSI};
        // SAFETY: the real kernel passes the registers of the call, as its caller has set them.
        unsafe {
            let registers = &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext.gregs;
            let arguments = [REG_RDI, REG_RSI, REG_RDX, REG_R10, REG_R8, REG_R9];
            let arguments = arguments.map(|register| registers[register as usize] as usize);
            registers[REG_RAX as usize] = calls::perform(registers[REG_RAX as usize], arguments);
        }
    }
    let allowed = [
        libc::SYS_mmap,
        libc::SYS_munmap,
        libc::SYS_mremap,
        libc::SYS_mprotect,
        libc::SYS_madvise,
        libc::SYS_brk,
        libc::SYS_arch_prctl,
        libc::SYS_rt_sigreturn,
        libc::SYS_rt_sigaction,
        libc::SYS_rt_sigprocmask,
        libc::SYS_exit_group,
        // The function below decides which writes are real.
        libc::SYS_write,
    ];
    let instruction = |code: u32, jt, k| libc::sock_filter { code: code as u16, jt, jf: 0, k };
    let mut filter = vec![instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for (skipped, call) in (1..=allowed.len() as u8).rev().zip(allowed) {
        filter.push(instruction(libc::BPF_JMP | libc::BPF_JEQ, skipped, call as u32));
    }
    filter.push(instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_TRAP));
    filter.push(instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW));
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: all pointers are to initialized values that outlive the calls.
    let result = unsafe {
        let limit = libc::rlimit { rlim_cur: CPU_SECONDS_MAX, rlim_max: CPU_SECONDS_MAX };
        libc::setrlimit(libc::RLIMIT_CPU, &limit);
        let mut action: libc::sigaction = mem::zeroed();
        action.sa_sigaction = handle as *const () as usize;
        // A call that blocks switches threads inside the handler.
        action.sa_flags = libc::SA_SIGINFO | libc::SA_NODEFER;
        libc::sigaction(libc::SIGSYS, &action, ptr::null_mut());
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
        libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program)
    };
    assert_eq!(result, 0, "cannot install a seccomp filter: {}", std::io::Error::last_os_error());
    IS_SIMULATING.store(true, Ordering::Relaxed);
}

unsafe fn real_call(number: c_long, [a, b, c, d, e, f]: [usize; 6]) -> c_long {
    let result;
    // SAFETY: the caller vouches for the arguments.
    unsafe {
        asm!(
            "syscall",
            inlateout("rax") number => result,
            in("rdi") a, in("rsi") b, in("rdx") c, in("r10") d, in("r8") e, in("r9") f,
            lateout("rcx") _, lateout("r11") _,
            options(nostack),
        );
    }
    result
}

/// Performs a call on the real or simulated kernel, and reports errors as the C library does.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    let is_output = number == libc::SYS_write && a as c_int <= libc::STDERR_FILENO;
    // SAFETY: the caller vouches for the arguments.
    unsafe {
        let result = if IS_SIMULATING.load(Ordering::Relaxed) && !is_output {
            calls::perform(number, [a, b, c, d, e, f])
        } else {
            real_call(number, [a, b, c, d, e, f])
        };
        if result >= 0 {
            return result;
        }
        *libc::__errno_location() = -result as c_int;
    }
    -1
}

/// Defines functions of the C library that pass at most four arguments on to one system call.
macro_rules! system_calls {
    ($($name:ident => $number:ident,)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name(a: usize, b: usize, c: usize, d: usize) -> c_long {
            // SAFETY: the caller vouches for the arguments that the call reads.
            unsafe { syscall(libc::$number, a, b, c, d, 0, 0) }
        }
    )*};
}

system_calls! {
    clock_gettime => SYS_clock_gettime,
    epoll_wait => SYS_epoll_wait,
    fdatasync => SYS_fdatasync,
    getrandom => SYS_getrandom,
    pread64 => SYS_pread64,
    pwrite64 => SYS_pwrite64,
    recv => SYS_recvfrom,
    send => SYS_sendto,
    write => SYS_write,
    writev => SYS_writev,
}

/// Calls the C library's function `name`, unless the simulation is running.
unsafe fn call_real(name: &CStr, [a, b, c, d]: [usize; 4]) -> Option<c_int> {
    type Function = unsafe extern "C" fn(usize, usize, usize, usize) -> c_int;
    // SAFETY: the callers pass the arguments of that function. It ignores any others.
    (!IS_SIMULATING.load(Ordering::Relaxed)).then(|| unsafe {
        mem::transmute::<*mut c_void, Function>(libc::dlsym(libc::RTLD_NEXT, name.as_ptr()))(
            a, b, c, d,
        )
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    id: *mut usize,
    attributes: usize,
    start: extern "C" fn(usize) -> usize,
    argument: usize,
) -> c_int {
    // SAFETY: the caller vouches for the arguments.
    unsafe {
        let arguments = [id as usize, attributes, start as usize, argument];
        call_real(c"pthread_create", arguments).unwrap_or_else(|| {
            let body = Box::new(move || _ = start(argument));
            id.write(with(|kernel| kernel.spawn_thread(kernel.process_id(), body)));
            0
        })
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_join(id: usize, result: usize) -> c_int {
    // SAFETY: the caller vouches for the arguments.
    unsafe { call_real(c"pthread_join", [id, result, 0, 0]) }.unwrap_or_else(|| {
        while !with(|kernel| {
            kernel.threads[id].joiner = Some(kernel.current);
            kernel.threads[id].has_exited
        }) {
            wait(None);
        }
        0
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_detach(id: usize) -> c_int {
    // SAFETY: the caller vouches for the argument.
    unsafe { call_real(c"pthread_detach", [id, 0, 0, 0]) }.unwrap_or(0)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_getattr_np(id: usize, attributes: usize) -> c_int {
    // SAFETY: the caller vouches for the arguments.
    unsafe { call_real(c"pthread_getattr_np", [id, attributes, 0, 0]) }.unwrap_or(libc::ENOSYS)
}
