use super::*;

fn pin(path: &Path) -> io::Result<PinnedDir> {
    Ok(PinnedDir::new(path, &["state"], |_| Ok(()))?.0)
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn swap_after_the_check_does_not_redirect_a_change() {
    for swapped in ["data", "data/state"] {
        let temp = tempfile::tempdir().unwrap();
        let at = |name| temp.path().join(name);
        fs::create_dir(at("data")).unwrap();
        let _pinned = pin(&at("data")).unwrap();
        create_dir(at("data/state")).unwrap();
        let written = change(&at("data/state/manifest"), |path| {
            fs::rename(at(swapped), at("hidden"))?;
            fs::create_dir_all(at("data/state"))?;
            fs::write(path, "own")
        });
        written.unwrap();
        assert!(!at("data/state/manifest").exists());
        assert_eq!(read(at("data/state/manifest")).unwrap(), b"own");
        create(at("data/clock")).unwrap_err();
    }
}

#[test]
fn guard_outlives_the_owner_and_does_not_block_the_next() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, file) = (temp.path().join("data"), temp.path().join("data/file"));
    fs::create_dir(&dir).unwrap();
    let pinned = pin(&dir).unwrap();
    let guard = pinned.guard();
    fs::remove_dir(&dir).unwrap();
    fs::create_dir(&dir).unwrap();
    fs::write(&file, "other").unwrap();
    assert_eq!(pin(&dir).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    drop(pinned);
    remove_file(&file).unwrap_err();
    assert_eq!(read(&file).unwrap(), b"other");
    let _next = pin(&dir).unwrap();
    remove_file(&file).unwrap();
    guard.check().unwrap_err();
}
