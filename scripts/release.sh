#!/usr/bin/env bash
# Builds the files of a release in dist/TAG, and attaches them to the GitHub release of the tag.
#
#   release.sh TAG STEP...
#
#   site     the manual, as an archive
#   wheel    the manylinux wheel; needs micromamba or conda
#   image    the container image with that wheel, as an archive in parts; needs docker
#   publish  uploads all three with their checksums; needs gh
set -euo pipefail
cd "$(dirname "$0")/.."

fail() {
    echo "release: $*" >&2
    exit 1
}

[ $# -ge 2 ] || fail "give a tag and at least one step: site, wheel, image or publish"
tag=$1
shift
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
[ "$tag" = "v$version" ] || fail "the tag is $tag, but Cargo.toml has version $version; tag v$version"
grep -qxF "## $version" CHANGELOG.md || fail "CHANGELOG.md has no heading \"## $version\"; add it"
for step; do
    [[ $step =~ ^(site|wheel|image|publish)$ ]] || fail "unknown step $step; use site, wheel, image or publish"
done

dist=$PWD/dist/$tag
site_archive=elastic-$version-manual.tar.gz
image_archive=elastic-$version-image.tar.gz
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$dist"

# require STEP FILE
require() {
    [ -e "$2" ] || fail "$2 is missing; run the step $1 first"
}

site() {
    scripts/docs.sh "$work/manual"
    tar -czf "$dist/$site_archive" -C "$work" manual
}

wheel() {
    DIST=$work/wheel make wheel
    local built=("$work"/wheel/*manylinux_2_28*.whl)
    [ -e "${built[0]}" ] || fail "the wheel needs a glibc newer than 2.28; install micromamba or conda"
    mv "${built[@]}" "$dist"
}

image() {
    require wheel "$dist"/*.whl
    # This folder replaces the Dockerfile's first stage, which would build the wheel again.
    mkdir -p "$work/build/src/dist"
    cp "$dist"/*.whl "$work/build/src/dist"
    docker build --build-context "build=$work/build" --tag "elastic:$version" .
    docker run --rm "elastic:$version" --version
    # GitHub limits each file of a release to 2 GiB.
    docker save "elastic:$version" | gzip | split --bytes=1900M -d - "$work/$image_archive."
    rm -f "$dist/$image_archive".*
    mv "$work/$image_archive".* "$dist"
}

publish() {
    require site "$dist/$site_archive"
    require wheel "$dist"/*.whl
    require image "$dist/$image_archive.00"
    (cd "$dist" && sha256sum elastic* >SHA256SUMS)
    if gh release view "$tag" >/dev/null 2>&1; then
        gh release upload --clobber "$tag" "$dist"/*
        return
    fi
    awk -v heading="## $version" '/^## / { keep = $0 == heading; next } keep' CHANGELOG.md >"$work/notes.md"
    echo "Load the image with \`cat $image_archive.* | docker load\`." >>"$work/notes.md"
    gh release create "$tag" --verify-tag --title "$version" --notes-file "$work/notes.md" "$dist"/*
}

for step; do "$step"; done
