// What a recent compiler's code needs, and glibc 2.28 and the libstdc++ of GCC 7 lack.
// build_hook.py links it into the wheel's programs and libraries.
#include <new>
#include <sstream>
#include <string>
#include <string_view>

extern "C" {
// 0 says that the process may have threads.
__attribute__((visibility("hidden"))) char elastic_single_threaded asm("__libc_single_threaded") = 0;
}

namespace std {
template basic_ostringstream<char>::basic_ostringstream();
#if _GLIBCXX_RELEASE >= 11
template string basic_ostringstream<char>::str() const &;
template string basic_stringbuf<char>::str() const &;
#endif
template string::operator string_view() const noexcept;
void __throw_bad_array_new_length() { throw bad_array_new_length(); }
} // namespace std
