#!/usr/bin/env bash
# Windows' Python with the Windows wheels of requirements.txt, under Wine, on Debian or Ubuntu (x86-64):
#
#   bash tests/windows/python.sh moge/infer.py demo/cup.jpg --out out/geometry
#
# The first call installs Wine (as root, or by sudo), and 2 GB into $WINE_PYTHON. It needs micromamba.
set -euo pipefail
home=${WINE_PYTHON:-${XDG_CACHE_HOME:-$HOME/.cache}/wine_python}
root=$(cd "$(dirname "$0")/../.." && pwd)
requirements=$root/requirements.txt
export WINEPREFIX=$home/wine
export WINEDEBUG=-all
export WINEDLLOVERRIDES="mscoree=;mshtml=;winemenubuilder.exe=;winedbg.exe="  # no downloads or dialogs

install_wine() {
    local sudo=""
    [ "$(id -u)" = 0 ] || sudo=sudo
    echo "installing Wine"
    $sudo apt-get -qq update
    $sudo env DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends wine wine64 binutils > /dev/null
}

install_python() {
    if ! command -v micromamba > /dev/null; then
        echo "error: micromamba is needed to fetch Python for Windows: see mamba.readthedocs.io"
        exit 2
    fi
    echo "installing Python and the wheels for Windows into $home"
    rm -rf "$home/python"
    mkdir -p "$home"
    micromamba create --quiet --yes --root-prefix "$home/mamba" --prefix "$home/python" \
        --platform win-64 --channel conda-forge python=3.11
    rm -rf "$home/mamba"

    # uv resolves for another system; pip would evaluate the requirements' markers for this one
    python3 -m pip install --quiet --upgrade --target "$home/uv" uv -c "$root/constraints.txt"
    local constraints  # pip's, if it has any
    constraints=$(python3 -m pip config list | grep -m1 "^global.constraint=" | cut -d "'" -f 2 || true)
    "$home/uv/bin/uv" pip install --quiet --no-cache --system-certs --only-binary :all: \
        --python python3 --python-version 3.11 --python-platform x86_64-pc-windows-msvc \
        --target "$home/python/Lib/site-packages" -r "$requirements" ${constraints:+-c "$constraints"}

    # Rust's random numbers (safetensors) come from a library that Wine 8 does not have
    cat > "$home/random.def" <<END
LIBRARY bcryptprimitives.dll
EXPORTS
ProcessPrng = advapi32.SystemFunction036
END
    ld -m i386pep --shared --entry 0 -o "$home/python/bcryptprimitives.dll" "$home/random.def"
    wine winecfg -v win10 < /dev/null 2>&1 | cat
    cp "$requirements" "$home/installed.txt"
}

command -v wine > /dev/null || install_wine >&2
cmp -s "$requirements" "$home/installed.txt" || install_python >&2

# What follows makes up for gaps of Wine, not of Windows
WINEDLLOVERRIDES+=";ucrtbase,vcruntime140,vcruntime140_1,msvcp140=n"  # Python's own, which NumPy needs
export KMP_AFFINITY=disabled  # OpenMP asks for NUMA nodes
export HF_HUB_DISABLE_SYMLINKS=1  # links seem to succeed, but are not made
export HF_HUB_ETAG_TIMEOUT=60 HF_HUB_DOWNLOAD_TIMEOUT=60
export LC_ALL=C.UTF-8  # for file names; Python still has the code page 1252
unset PYTHONUTF8 PYTHONIOENCODING PYTHONPATH PYTHONHOME XDG_CACHE_HOME
true | wine "$home/python/python.exe" "$@" 2>&1 | cat  # its standard streams must be pipes
