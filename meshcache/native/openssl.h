/* OpenSSL, looked up at run time where transport/identity.py says, so its headers are
 * not needed. All that is used is public and has been the same since 1.1.1. */
#ifndef MESHCACHE_OPENSSL_H
#define MESHCACHE_OPENSSL_H

#include <Python.h>
#include <dlfcn.h>

typedef struct ssl_st SSL;
typedef struct ssl_ctx_st SSL_CTX;
typedef struct bio_st BIO;

#define OPENSSL(X)                                                                     \
    X(void *, TLS_method, (void))                                                      \
    X(SSL_CTX *, SSL_CTX_new, (const void *))                                          \
    X(void, SSL_CTX_free, (SSL_CTX *))                                                 \
    X(long, SSL_CTX_ctrl, (SSL_CTX *, int, long, void *))                              \
    X(int, SSL_CTX_set_num_tickets, (SSL_CTX *, size_t))                               \
    X(void, SSL_CTX_set_verify, (SSL_CTX *, int, void *))                              \
    X(void *, SSL_CTX_get_cert_store, (const SSL_CTX *))                               \
    X(int, SSL_CTX_use_certificate, (SSL_CTX *, void *))                               \
    X(int, SSL_CTX_use_PrivateKey, (SSL_CTX *, void *))                                \
    X(void *, d2i_X509, (void **, const unsigned char **, long))                       \
    X(void, X509_free, (void *))                                                       \
    X(int, X509_STORE_add_cert, (void *, void *))                                      \
    X(void *, d2i_AutoPrivateKey, (void **, const unsigned char **, long))             \
    X(void, EVP_PKEY_free, (void *))                                                   \
    X(SSL *, SSL_new, (SSL_CTX *))                                                     \
    X(void, SSL_free, (SSL *))                                                         \
    X(void, SSL_set_bio, (SSL *, BIO *, BIO *))                                        \
    X(void, SSL_set_accept_state, (SSL *))                                             \
    X(void, SSL_set_connect_state, (SSL *))                                            \
    X(int, SSL_do_handshake, (SSL *))                                                  \
    X(int, SSL_read, (SSL *, void *, int))                                             \
    X(int, SSL_write, (SSL *, const void *, int))                                      \
    X(int, SSL_pending, (const SSL *))                                                 \
    X(int, SSL_get_error, (const SSL *, int))                                          \
    X(void *, BIO_meth_new, (int, const char *))                                       \
    X(int, BIO_meth_set_read, (void *, int (*)(BIO *, char *, int)))                   \
    X(int, BIO_meth_set_write, (void *, int (*)(BIO *, const char *, int)))            \
    X(int, BIO_meth_set_ctrl, (void *, long (*)(BIO *, int, long, void *)))            \
    X(BIO *, BIO_new, (const void *))                                                  \
    X(void, BIO_set_init, (BIO *, int))                                                \
    X(void, BIO_set_data, (BIO *, void *))                                             \
    X(void *, BIO_get_data, (BIO *))                                                   \
    X(void, BIO_set_flags, (BIO *, int))                                               \
    X(void, BIO_clear_flags, (BIO *, int))                                             \
    X(unsigned long, ERR_peek_last_error, (void))                                      \
    X(const char *, ERR_reason_error_string, (unsigned long))                          \
    X(void, ERR_clear_error, (void))

#define OPENSSL_FIELD(type, name, arguments) type(*name) arguments;
#define OPENSSL_FIND(type, name, arguments)                                            \
    found.name = (type(*) arguments)dlsym(library, #name);                             \
    missing |= !found.name;

typedef struct {
    OPENSSL(OPENSSL_FIELD)
} openssl_functions;

/* Written once, under the GIL, before anything uses it. */
static openssl_functions openssl;

/* Macros of its headers. */
enum {
    SSL_WANT_READ = 2,
    SSL_PEER_MUST_SHOW = 1 | 2,
    SSL_SET_MODE = 33,
    SSL_SET_CACHE = 44,
    SSL_SET_GROUPS = 92,
    SSL_SET_LEAST_VERSION = 123,
    SSL_RELEASE_BUFFERS = 0x10,
    SSL_1_3 = 0x0304,
    BIO_SOURCE_SINK = 0x0400,
    BIO_RETRY_READ = 1 | 8,
    BIO_FLUSH = 11,
};

/* Find it in a file or its dependencies; for an empty path, in this program. */
static int
openssl_find(const char *path)
{
    if (openssl.SSL_new)
        return 1;
    void *library = dlopen(*path ? path : NULL, RTLD_LAZY | RTLD_LOCAL);
    if (!library)
        return 0;
    openssl_functions found;
    int missing = 0;
    OPENSSL(OPENSSL_FIND)
    if (missing)
        dlclose(library);
    else
        openssl = found;
    return !missing;
}

#define TLS "meshcache.tls"

static void
tls_free(PyObject *capsule)
{
    openssl.SSL_CTX_free(PyCapsule_GetPointer(capsule, TLS));
}

/* Present a certificate, and accept only peers that the authority has signed. */
static int
tls_prepare(SSL_CTX *context, const unsigned char *shown, Py_ssize_t size,
            const unsigned char *secret, Py_ssize_t length,
            const unsigned char *trusted, Py_ssize_t trusted_size)
{
    void *authority = openssl.d2i_X509(NULL, &trusted, (long)trusted_size);
    void *certificate = openssl.d2i_X509(NULL, &shown, (long)size);
    void *key = openssl.d2i_AutoPrivateKey(NULL, &secret, (long)length);
    int done = certificate && key && authority &&
               openssl.SSL_CTX_ctrl(context, SSL_SET_LEAST_VERSION, SSL_1_3, NULL) &&
               openssl.SSL_CTX_ctrl(context, SSL_SET_GROUPS, 0, "prime256v1") &&
               openssl.SSL_CTX_set_num_tickets(context, 0) &&
               openssl.SSL_CTX_use_certificate(context, certificate) == 1 &&
               openssl.SSL_CTX_use_PrivateKey(context, key) == 1 &&
               openssl.X509_STORE_add_cert(openssl.SSL_CTX_get_cert_store(context),
                                           authority) == 1;
    openssl.SSL_CTX_set_verify(context, SSL_PEER_MUST_SHOW, NULL);
    openssl.SSL_CTX_ctrl(context, SSL_SET_CACHE, 0, NULL);
    openssl.SSL_CTX_ctrl(context, SSL_SET_MODE, SSL_RELEASE_BUFFERS, NULL);
    if (certificate)
        openssl.X509_free(certificate);
    if (authority)
        openssl.X509_free(authority);
    if (key)
        openssl.EVP_PKEY_free(key);
    openssl.ERR_clear_error();
    return done;
}

/* (path, certificate, key, authority) -> what makes both ends of connections, or None */
static PyObject *
tls_context(PyObject *module, PyObject *arguments)
{
    const char *path;
    const unsigned char *shown, *secret, *trusted;
    Py_ssize_t size, length, trusted_size;
    (void)module;
    if (!PyArg_ParseTuple(arguments, "sy#y#y#:tls", &path, &shown, &size, &secret,
                          &length, &trusted, &trusted_size))
        return NULL;
    SSL_CTX *context =
        openssl_find(path) ? openssl.SSL_CTX_new(openssl.TLS_method()) : NULL;
    if (context &&
        !tls_prepare(context, shown, size, secret, length, trusted, trusted_size)) {
        openssl.SSL_CTX_free(context);
        context = NULL;
    }
    if (!context)
        Py_RETURN_NONE;
    PyObject *capsule = PyCapsule_New(context, TLS, tls_free);
    if (!capsule)
        openssl.SSL_CTX_free(context);
    return capsule;
}

#endif
