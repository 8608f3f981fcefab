// Takes the place of attention.cpp in a build without cuDNN's headers.

#include <cstring>

static char *missing() { return strdup("this program was built without `make setup`, which fetches cuDNN's headers"); }

extern "C" {
char *cudnn_attention_open() { return missing(); }
char *cudnn_attention_compile() { return missing(); }
char *cudnn_attention_launch() { return missing(); }
}
