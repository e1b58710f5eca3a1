//! Messages cite the manual as `docs/PAGE.md`. This turns such a citation into the path of the installed page.

/// Relative to the installation prefix, which holds this program as `bin/brickctl`.
const DIRECTORY: &str = "share/doc/brickfs";

/// Returns `text` with full paths for the pages that it cites, if they are installed.
pub fn locate_pages(text: &str) -> String {
    let locate = |word: &str| {
        let page = word.strip_prefix("docs/")?.split_inclusive(".md").next().filter(|page| !page.contains('/'))?;
        let directory = std::env::current_exe().ok()?.parent()?.parent()?.join(DIRECTORY);
        directory.join("docs").join(page).is_file().then(|| format!("{}/{word}", directory.display()))
    };
    text.split(' ').map(|word| locate(word).unwrap_or_else(|| word.to_owned())).collect::<Vec<_>>().join(" ")
}
