//! The project that `orca deploy` assumes for a directory that has only source code: one service, named after the
//! directory, that receives the requests for every host.

use std::path::Path;

use orca_config::files::SERVICE_FILE;
use orca_config::toml::SourceFile;

use crate::exit::Failure;

/// The usual port of Node.js and Rails. Most applications read `PORT`, and so accept any value.
const DEFAULT_PORT: u16 = 3000;

/// The text of a service.toml, or `None` if the directory has no recognized source code.
pub fn default_service_file(directory: &Path) -> Result<Option<SourceFile>, Failure> {
    let Some(detected) = orca_source::detect(directory) else { return Ok(None) };
    let name = orca_config::files::default_name_for_directory(directory)?;
    let (port, reason) = match detected.port {
        Some(port) => (port, "from the Dockerfile"),
        None => (DEFAULT_PORT, "the application must listen on $PORT"),
    };

    let text = format!(
        "project = \"{name}\"\n\n[[service]]\nname = \"{name}\"\nbuild = \".\"  # found {}\nport = {port}  # {reason}\n\
         env = {{ PORT = \"{port}\" }}\nroutes = [\"/*\"]  # on every host; for HTTPS, add domain = \"app.example.com\"\n",
        detected.file
    );

    let path = if directory == Path::new(".") { SERVICE_FILE.into() } else { directory.join(SERVICE_FILE) };
    Ok(Some(SourceFile { name: format!("{} (assumed)", path.display()), text }))
}
