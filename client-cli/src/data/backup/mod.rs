//! Reads a backup from a file, a directory, S3 or stdin.

pub(crate) mod items;
pub(crate) mod summary;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use hearth_client::backup::{BackupVerifier, Header};
use hearthdb_s3::listing::resolve_path;
use hearthdb_s3::{Location, is_url};

use crate::support::failure::Failure;

/// Returns the S3 object that `argument` names, or `None` if it is a file path.
pub(crate) fn s3_object(argument: &Path) -> Result<Option<Location>, Failure> {
    let Some(url) = argument.to_str().filter(|text| is_url(text)) else {
        return Ok(None);
    };
    let url = url
        .parse()
        .map_err(|reason| Failure::Usage(format!("invalid backup URL {url:?}: {reason}")))?;
    Ok(Some(Location::new(&url)?))
}

/// Passes each chunk of the backup that the argument `file` selects to `visit`, and then verifies
/// the checksum.
pub(crate) async fn read_verified(
    file: &Path,
    mut visit: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<Header, Failure> {
    let mut verifier = BackupVerifier::default();
    let mut consume = |chunk: &[u8]| {
        verifier.update(chunk);
        visit(chunk)
    };
    let name = if let Some(object) = s3_object(file)? {
        let mut download = object.download_backup().await?;
        while let Some(chunk) = download.next_part().await? {
            consume(&chunk)?;
        }
        download.url().to_string()
    } else if file.as_os_str() == "-" {
        read_chunks(io::stdin(), Path::new("stdin"), consume)?;
        "stdin".to_owned()
    } else {
        let path = resolve_path(file).map_err(|error| Failure::file("read", file, error))?;
        let input = File::open(&path).map_err(|error| Failure::file("read", &path, error))?;
        read_chunks(input, &path, consume)?;
        path.display().to_string()
    };
    verifier.finish().map_err(|invalid| Failure::Failed(format!("{name} {invalid}")))
}

fn read_chunks(
    mut input: impl Read,
    name: &Path,
    mut consume: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut buffer = vec![0; 1 << 18];
    loop {
        match input.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(len) => consume(&buffer[..len])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(Failure::file("read", name, error)),
        }
    }
}
