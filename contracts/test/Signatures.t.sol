// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import {Court} from "../core/Court.sol";
import {ICourt} from "../interfaces/ICourt.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {LeaseId} from "../interfaces/Types.sol";
import {Fixture} from "./Fixture.sol";

/// @notice Each test starts with a report that nobody has signed.
contract SignaturesTest is Fixture {
    uint256 private constant CURVE_ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141;

    ICourt.Report private _report;
    bytes32 private _digest;

    function setUp() public override {
        super.setUp();
        _report = makeReport(verifier, claim(WORKER, 0));
        _digest = court.reportDigest(_report);
    }

    /// @dev The Python package eth-account computed this digest from the types in sentinel_market/protocol/market.py.
    function test_TheDigestIsThatOfAnotherImplementation() public {
        address fixedAddress = address(0x1000);
        vm.chainId(5);
        vm.etch(fixedAddress, address(court).code);
        ICourt.Report memory report = ICourt.Report(
            bytes32(uint256(1)),
            LeaseId(2, 3),
            address(4),
            address(5),
            bytes32(uint256(6)),
            bytes32(uint256(7))
        );
        bytes32 digest = Court(fixedAddress).reportDigest(report);
        assertEq(digest, 0xe97fe21c0c907bb42124ed87fac6e62420634c318446f3910e06efad252ffa40, "report");
    }

    function test_ThereIsOneSignatureForEachCountersigner() public {
        for (uint256 count = 0; count <= 2; count += 2) {
            bytes memory signature = sign(verifier, _digest);
            vm.expectRevert(abi.encodeWithSelector(ICourt.WrongSignatureCount.selector, count, 1));
            court.slash(_report, signature, only(judge), new bytes[](count));
        }
    }

    function test_NeitherSignatureStandsForTheOther() public {
        expectRefusedSlash(_encodeSignedBy(verifier, verifier), IStakeVault.NotAuthorized.selector);
        expectRefusedSlash(_encodeSignedBy(judge, judge), IStakeVault.NotAuthorized.selector);
    }

    function test_AHotKeySignsUntilItIsRevoked() public {
        address hotKey = makeSigner(300);
        setHotKey(judge, hotKey, 0);
        setHotKey(judge, address(0), 0);
        expectRefusedSlash(_encodeSignedBy(verifier, hotKey), IStakeVault.NotAuthorized.selector);
        setHotKey(judge, hotKey, 0);
        sendSlash(_encodeSignedBy(verifier, hotKey));
    }

    function test_AVerifierDoesNotCountersignByItsHotKey() public {
        address hotKey = makeSigner(300);
        setHotKey(verifier, hotKey, 0);
        bytes memory signature = sign(verifier, _digest);
        bytes[] memory signatures = signByAll(only(hotKey), _digest);
        vm.expectRevert(abi.encodeWithSelector(ICourt.DuplicateSigner.selector, verifier));
        court.slash(_report, signature, only(verifier), signatures);
    }

    function test_AKeyOfTwoVerifiersCountsOnce() public {
        setHotKey(judge, verifier, 0);
        expectRefusedSlash(_encodeSignedBy(verifier, verifier), ICourt.DuplicateSigner.selector);
    }

    function test_AMalformedOrMirroredSignatureIsRefused() public {
        expectRefusedSlash(_encode(sign(verifier, _digest), ""), ECDSA.ECDSAInvalidSignatureLength.selector);
        (uint8 v, bytes32 r, bytes32 s) = vm.sign(privateKeys[verifier], _digest);
        bytes memory mirrored = abi.encodePacked(r, CURVE_ORDER - uint256(s), uint8(v == 27 ? 28 : 27));
        expectRefusedSlash(_encode(mirrored, sign(judge, _digest)), ECDSA.ECDSAInvalidSignatureS.selector);
    }

    function test_SignaturesDoNotFitAnotherChain() public {
        vm.chainId(block.chainid + 1);
        expectRefusedSlash(_encodeSignedBy(verifier, judge), IStakeVault.NotAuthorized.selector);
    }

    function test_SignaturesDoNotFitAnotherDeployment() public {
        deployAndJoin(defaultConfig());
        expectRefusedSlash(_encodeSignedBy(verifier, judge), IStakeVault.NotAuthorized.selector);
    }

    function test_ACountersignatureFitsOneReport() public {
        _report.evidence = "other evidence";
        bytes memory signature = sign(verifier, court.reportDigest(_report));
        expectRefusedSlash(_encode(signature, sign(judge, _digest)), IStakeVault.NotAuthorized.selector);
    }

    function _encodeSignedBy(address reporterKey, address judgeKey) private view returns (bytes memory) {
        return _encode(sign(reporterKey, _digest), sign(judgeKey, _digest));
    }

    function _encode(bytes memory ofReporter, bytes memory ofJudge) private view returns (bytes memory) {
        bytes[] memory signatures = new bytes[](1);
        signatures[0] = ofJudge;
        return abi.encodeCall(court.slash, (_report, ofReporter, only(judge), signatures));
    }
}
