//! Every relative link and anchor in the repository's Markdown files has a target.

use std::{
    collections::HashSet,
    fs,
    path::{Path, PathBuf},
};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

/// Skips hidden folders, and what builds and runs leave behind.
fn markdown_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder").flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || ["target", "outputs"].contains(&name.as_str()) {
            continue;
        }
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            files.extend(markdown_files(&entry.path()));
        } else if name.ends_with(".md") {
            files.push(entry.path());
        }
    }
    files
}

/// The anchors that GitHub derives from a page's headings.
fn anchors(page: &Path) -> HashSet<String> {
    let text = fs::read_to_string(page).expect("a page");
    let (mut anchors, mut heading) = (HashSet::new(), String::new());
    for event in Parser::new_ext(&text, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading += &text,
            Event::End(TagEnd::Heading(_)) => {
                let mut slug = heading.to_lowercase().replace(' ', "-");
                slug.retain(|c| c.is_alphanumeric() || "-_".contains(c));
                let (mut anchor, mut repeats) = (slug.clone(), 0);
                while !anchors.insert(anchor) {
                    repeats += 1;
                    anchor = format!("{slug}-{repeats}");
                }
            }
            _ => {}
        }
    }
    anchors
}

fn broken_links(page: &Path) -> Vec<String> {
    let text = fs::read_to_string(page).expect("a page");
    let links = Parser::new_ext(&text, Options::ENABLE_TABLES).filter_map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
            Some(dest_url.into_string())
        }
        _ => None,
    });
    let is_broken = |link: &String| {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
        let has_anchor = !anchor.is_empty() && target.extension().is_some_and(|e| e == "md");
        !target.exists() || has_anchor && !anchors(&target).contains(anchor)
    };
    links.filter(|link| !link.contains([':', '@'])).filter(is_broken).collect()
}

#[test]
fn links_in_the_documentation_resolve() {
    let pages = markdown_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    assert!(pages.iter().any(|page| page.ends_with("docs/reference/configuration.md")));
    let mut broken = Vec::new();
    for page in pages {
        broken.extend(broken_links(&page).iter().map(|link| format!("{}: {link}", page.display())));
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn missing_files_and_anchors_are_found() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let page = folder.path().join("a.md");
    let text = "# FSDP, `zero3`\n# Twice\n# Twice\n```\n# code\n[x](code.md)\n```\n\
                [x](#fsdp-zero3) [x](a.md#twice-1) [x](https://example.com/b.md)\n\
                [x](b.md) [x](a.md#code) ![x](plot.svg)";
    fs::write(&page, text).expect("a file");
    assert_eq!(broken_links(&page), ["b.md", "a.md#code", "plot.svg"]);
}
