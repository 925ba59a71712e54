//! Replaces a function that the program of this process imports from a shared library. Libraries
//! have their own tables of imports, and keep the original. The structures are those of elf(5).

use std::ffi::{CStr, c_int, c_void};
use std::{io, ptr, slice};

use libc::{Elf64_Phdr, Elf64_Sym};

/// Whether [`replace`] knows the relocations of this processor.
const IS_SUPPORTED: bool = cfg!(any(target_arch = "x86_64", target_arch = "aarch64"));

const DT_PLTRELSZ: usize = 2;
const DT_STRTAB: usize = 5;
const DT_SYMTAB: usize = 6;
const DT_RELA: usize = 7;
const DT_RELASZ: usize = 8;
const DT_JMPREL: usize = 23;

/// `Elf64_Rela`
#[repr(C)]
struct Relocation {
    offset: usize,
    info: u64,
    addend: i64,
}

/// The address at which the program is loaded, and its segments.
type Program = (usize, &'static [Elf64_Phdr]);

/// Makes the program call `function` instead of the function with this name.
///
/// # Safety
/// Both must have the same signature, and `function` must stay loaded.
pub unsafe fn replace(name: &CStr, function: *const ()) -> io::Result<()> {
    let mut program: Program = (0, &[]);
    // SAFETY: the callback gets the type that it expects. Each place holds the address of the
    // function, and is writable unless the loader has protected its page.
    unsafe {
        libc::dl_iterate_phdr(Some(first), (&raw mut program).cast());
        let places = places(program, name).filter(|places| !places.is_empty());
        let page_bytes = libc::sysconf(libc::_SC_PAGESIZE) as usize;
        let page_of = |address: usize| address - address % page_bytes;
        for place in places.ok_or(io::ErrorKind::Unsupported)? {
            let is_protected = program.1.iter().any(|it| {
                let start = program.0 + it.p_vaddr as usize;
                let pages = page_of(start)..page_of(start + it.p_memsz as usize);
                it.p_type == libc::PT_GNU_RELRO && pages.contains(&place)
            });
            let page = page_of(place) as *mut c_void;
            let protect =
                |access| match is_protected && libc::mprotect(page, page_bytes, access) < 0 {
                    true => Err(io::Error::last_os_error()),
                    false => Ok(()),
                };
            protect(libc::PROT_READ | libc::PROT_WRITE)?;
            ptr::write_volatile(place as *mut *const (), function);
            protect(libc::PROT_READ)?;
        }
    }
    Ok(())
}

/// The loader lists the program before its libraries.
unsafe extern "C" fn first(object: *mut libc::dl_phdr_info, _: usize, found: *mut c_void) -> c_int {
    // SAFETY: the loader's description of a program that stays loaded.
    unsafe {
        let segments =
            slice::from_raw_parts((*object).dlpi_phdr.cast(), (*object).dlpi_phnum.into());
        *found.cast::<Program>() = ((*object).dlpi_addr as usize, segments);
    }
    1
}

/// The addresses at which the loader stores the address of the function.
fn places((base, segments): Program, name: &CStr) -> Option<Vec<usize>> {
    if !IS_SUPPORTED {
        return None;
    }
    let dynamic = segments.iter().find(|it| it.p_type == libc::PT_DYNAMIC)?;
    // SAFETY: these are the tables by which the loader has linked this program.
    unsafe {
        let entries = (base + dynamic.p_vaddr as usize) as *const [usize; 2];
        let entries = slice::from_raw_parts(entries, dynamic.p_memsz as usize / 16);
        let value = |tag| entries.iter().find(|it| it[0] == tag).map(|it| it[1]);
        // glibc adds the base to these values, and musl does not.
        let address = |tag| value(tag).map(|it| if it < base { base + it } else { it });
        let (names, symbols) = (address(DT_STRTAB)?, address(DT_SYMTAB)? as *const Elf64_Sym);
        let table = |(start, bytes)| {
            let count = value(bytes)? / size_of::<Relocation>();
            Some(slice::from_raw_parts(address(start)? as *const Relocation, count))
        };
        let has_name = |it: &&Relocation| {
            let symbol = (it.info >> 32) as usize;
            symbol != 0
                && CStr::from_ptr((names + (*symbols.add(symbol)).st_name as usize) as _) == name
        };
        let all = [(DT_RELA, DT_RELASZ), (DT_JMPREL, DT_PLTRELSZ)].into_iter().filter_map(table);
        Some(all.flatten().filter(has_name).map(|it| base + it.offset).collect())
    }
}
