//! Puts a database back into the tablespace from which a recovery is about to move it again.
//!
//! The replay of `ALTER DATABASE SET TABLESPACE` removes the target, and copies the source. If it
//! is repeated after a crash, the source is gone. But the files of the target can stand in for it:
//! they are only newer than the replay expects, as all files are after a crash.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// `places` are the directories that the database has had since the start of the replay, in order.
/// Leaves its files in the first one, and returns whether they were elsewhere. This may be
/// interrupted at any point.
pub fn put_back(places: &[PathBuf]) -> io::Result<bool> {
    let Some(first) = places.first() else { return Ok(false) };
    // A crash may have interrupted the copy of a directory, or its removal. That one has less.
    let mut whole = (size(first)?, first);
    for place in places {
        whole = std::cmp::max_by_key((size(place)?, place), whole, |it| it.0);
    }
    if whole.1 != first {
        remove(first)?;
        rename(whole.1, first)?;
    }
    places.iter().filter(|it| *it != first).try_for_each(|it| remove(it))?;
    Ok(whole.1 != first)
}

/// The bytes and the number of the files.
fn size(directory: &Path) -> io::Result<(u64, u64)> {
    let Some(mut files) = if_exists(fs::read_dir(directory))? else { return Ok((0, 0)) };
    files.try_fold((0, 0), |(bytes, count), it| Ok((bytes + it?.metadata()?.len(), count + 1)))
}

/// Between file systems, this leaves `from` in place.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    // The replay also drops the tablespace again if that is gone.
    fs::create_dir_all(parent(to))?;
    match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            // Backups leave out a directory with this prefix.
            let new = to.with_file_name("pgsql_tmp.pgraft_database");
            remove(&new)?;
            fs::create_dir(&new)?;
            for file in fs::read_dir(from)? {
                let name = file?.file_name();
                fs::copy(from.join(&name), new.join(&name))?;
                sync(&new.join(name))?;
            }
            sync(&new)?;
            fs::rename(&new, to)?;
        }
        renamed => renamed?,
    }
    sync(parent(to))
}

fn remove(directory: &Path) -> io::Result<()> {
    if_exists(fs::remove_dir_all(directory))?.map_or(Ok(()), |()| sync(parent(directory)))
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WHOLE: &[&str] = &["18", "rows", ""];

    /// Each case has the files in the places a, b and c, and the route of the database.
    #[test]
    fn the_whole_copy_ends_in_the_first_place_wherever_a_crash_has_left_it() {
        let cases: [([&[&str]; 3], &str); 8] = [
            ([&[], WHOLE, &[]], "ab"),
            ([WHOLE, &["18", "ro"], &[]], "ab"),
            ([WHOLE, WHOLE, &[]], "ab"),
            ([&["18", "rows"], WHOLE, &[]], "ab"),
            ([&[], &["18"], WHOLE], "abc"),
            ([&[], WHOLE, &["18", "row", ""]], "abc"),
            ([WHOLE, &[], &[]], "aba"),
            ([&["18", "ro", ""], WHOLE, &[]], "aba"),
        ];
        for (contents, route) in cases {
            // The place b is on another file system.
            let dirs = [None, Some("/dev/shm"), None]
                .map(|it| it.map_or_else(tempfile::tempdir, tempfile::tempdir_in).unwrap());
            let place = |n: usize| dirs[n].path().join("7/PG_18_1/5");
            for (n, files) in contents.iter().enumerate().filter(|it| !it.1.is_empty()) {
                fs::create_dir_all(place(n)).unwrap();
                let write = |(name, text)| fs::write(place(n).join(format!("{name}")), text);
                files.iter().enumerate().try_for_each(write).unwrap();
            }
            let places = Vec::from_iter(route.bytes().map(|it| place(usize::from(it - b'a'))));
            assert_eq!(put_back(&places).unwrap(), contents[0] != WHOLE, "{contents:?}");
            let read = |name| fs::read_to_string(place(0).join(name)).unwrap();
            assert_eq!(["0", "1", "2"].map(read), WHOLE, "{contents:?}");
            assert!(!place(1).exists() && !place(2).exists(), "{contents:?}");
        }
    }
}
